/* A plain ZeroMQ server. It returns each request in capitals. */
#include <ctype.h>
#include <stdio.h>
#include <zmq.h>

int main(int argc, char **argv)
{
    void *socket = zmq_socket(zmq_ctx_new(), ZMQ_REP);
    if (argc != 2 || zmq_bind(socket, argv[1]) != 0) {
        perror("cannot bind the address in the first argument");
        return 1;
    }
    for (;;) {
        char text[200] = "", reply[220];
        if (zmq_recv(socket, text, sizeof text - 1, 0) < 0)
            return 0;
        for (char *letter = text; *letter; letter++)
            *letter = toupper((unsigned char)*letter);
        zmq_send(socket, reply, snprintf(reply, sizeof reply, "%s, from C", text), 0);
    }
}
