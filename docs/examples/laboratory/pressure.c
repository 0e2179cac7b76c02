/* A sensor in C. It publishes [number, kPa] 20 times a second. */
#include <math.h>
#include <signal.h>
#include <unistd.h>

#include "fdn.h"

static volatile sig_atomic_t is_stopping;
static void stop(int number) { is_stopping = number; }

int main(void)
{
    const char *nodes[] = {"tcp://127.0.0.1:7400", NULL};
    fdn *client = fdn_open("fdn", "pressure", nodes, NULL, NULL);
    signal(SIGINT, stop);
    for (uint64_t number = 1; !is_stopping; number++, usleep(50000)) {
        mp_writer reading = {0};
        mp_array(&reading, 2);
        mp_uint(&reading, number);
        mp_float(&reading, 100 + 30 * sin(number / 20.0));
        fdn_publish(client, "readings.pressure", mp_written(&reading), (mp_span){0});
        mp_free(&reading);
    }
    fdn_close(client);
}
