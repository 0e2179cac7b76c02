/* The load of `bench bridge`. Arguments: dealer or pub, ADDRESS, COUNT, and the DEALER's open requests. */
#include <stdlib.h>
#include <string.h>
#include <zmq.h>

int main(int argument_count, char **words) {
    if (argument_count != 5) return 2;
    char body[64] = {0}, reply[64];
    int count = atoi(words[3]), window = atoi(words[4]), on = 1;
    int calls = strcmp(words[1], "dealer") == 0;
    void *context = zmq_ctx_new();
    /* An XPUB is a PUB that can wait for its subscriber, and that blocks where a PUB would drop. */
    void *socket = zmq_socket(context, calls ? ZMQ_DEALER : ZMQ_XPUB);
    if (!calls) zmq_setsockopt(socket, ZMQ_XPUB_NODROP, &on, sizeof on);
    zmq_connect(socket, words[2]);
    if (calls) {
        for (int i = 0; i < count + window; i++) {
            if (i >= window && (zmq_recv(socket, reply, sizeof reply, 0) != sizeof body || reply[0])) return 1;
            if (i < count) zmq_send(socket, body, sizeof body, 0);
        }
    } else {
        zmq_recv(socket, reply, sizeof reply, 0);
        for (int i = 0; i < count; i++) {
            zmq_send(socket, "tick", 4, ZMQ_SNDMORE);
            zmq_send(socket, body, sizeof body, 0);
        }
    }
    zmq_close(socket);
    return zmq_ctx_term(context);
}
