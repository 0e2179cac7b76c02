/* A program that knows only ZeroMQ. Program.java does the same.
 *
 * Arguments: NAME, then ROW TYPE ADDRESS SCRIPT for each socket. Each socket has a thread.
 * A script is messages, separated by `|`. `$` stands for the round's tag, and `@` for the result of its first request.
 * A round ends early if its first request fails. A REP or ROUTER appends `!` to each request.
 * Each line of output is ROW, TAG, two times in nanoseconds, the sent text and the received text, separated by tabs.
 */
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>
#include <zmq.h>

enum { TEXT = 1024, PAUSE_US = 100000, PATIENCE_MS = 20000, WINDOW = 3 };
static const char *TYPES[] = {"pair", "pub", "sub", "req", "rep", "dealer", "router", "pull", "push"};
static const char *name;
static void *context;

static long long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static void record(const char *row, const char *tag, long long begin, const char *sent, const char *received) {
    printf("%s\t%s\t%lld\t%lld\t%s\t%s\n", row, tag, begin, now(), sent, received);
}

static void *open_socket(int type, const char *address) {
    void *socket = zmq_socket(context, type);
    int linger = 0;
    int patience = type == ZMQ_REQ || type == ZMQ_DEALER ? PATIENCE_MS : -1;
    zmq_setsockopt(socket, ZMQ_LINGER, &linger, sizeof linger);
    zmq_setsockopt(socket, ZMQ_RCVTIMEO, &patience, sizeof patience);
    if (type == ZMQ_SUB) zmq_setsockopt(socket, ZMQ_SUBSCRIBE, "news.", 5);
    if ((type == ZMQ_ROUTER ? zmq_bind : zmq_connect)(socket, address) != 0) {
        perror(address);
        exit(1);
    }
    return socket;
}

/* Receive one frame as a string, which is empty after a timeout. One byte stays free. */
static int receive(void *socket, char *text) {
    int size = zmq_recv(socket, text, TEXT - 2, 0);
    size = size < 0 ? 0 : size > TEXT - 2 ? TEXT - 2 : size;
    text[size] = 0;
    return size;
}

static void receive_forever(const char *row, int type, void *socket) {
    for (char text[TEXT];;) {
        for (int envelope = type == ZMQ_ROUTER ? 2 : 0; envelope; envelope--)
            zmq_send(socket, text, receive(socket, text), ZMQ_SNDMORE);
        int size = receive(socket, text);
        record(row, "", now(), "", text);
        if (type == ZMQ_REP || type == ZMQ_ROUTER) {
            usleep(PAUSE_US / 10);
            zmq_send(socket, strcat(text, "!"), size + 1, 0);
        }
    }
}

/* Copy the script's next message, and return the rest of the script. */
static const char *expand(const char *script, const char *tag, const char *result, char *text) {
    for (*text = 0; *script && *script != '|'; script++) {
        if (*script == '$' || *script == '@') strcat(text, *script == '$' ? tag : result);
        else strncat(text, script, 1);
    }
    return *script ? script + 1 : script;
}

/* Send one round. A DEALER sends all messages before it reads. Return 0 if a reply is missing. */
static int send_round(const char *row, int type, void *socket, const char *script, const char *tag) {
    char sent[WINDOW][TEXT], reply[TEXT] = "", result[TEXT] = "";
    while (*script) {
        usleep(PAUSE_US);
        long long begin = now();
        int count = type == ZMQ_DEALER ? WINDOW : 1;
        for (int i = 0; i < count; i++) {
            script = expand(script, tag, result, sent[i]);
            zmq_send(socket, sent[i], strlen(sent[i]), 0);
        }
        for (int i = 0; i < count; i++) {
            int is_missing = (type == ZMQ_REQ || type == ZMQ_DEALER) && !receive(socket, reply);
            record(row, tag, begin, sent[i], reply);
            if (is_missing) return 0;
        }
        if (!*result && sscanf(reply, "ok %100s", result) != 1) break;
    }
    return 1;
}

static void *run(void *arguments) {
    char **words = arguments;
    int type = 0;
    while (strcmp(TYPES[type], words[1])) type++;
    void *socket = open_socket(type, words[2]);
    if (!*words[3]) receive_forever(words[0], type, socket);
    for (int round = 0;; round++) {
        char tag[100];
        snprintf(tag, sizeof tag, "%s-%s-%d", words[0], name, round);
        if (!send_round(words[0], type, socket, words[3], tag)) {
            zmq_close(socket);
            socket = open_socket(type, words[2]);
        }
    }
    return NULL;
}

int main(int count, char **words) {
    name = words[1];
    context = zmq_ctx_new();
    setvbuf(stdout, NULL, _IOLBF, 4 * TEXT);
    for (int i = 2; i + 3 < count; i += 4) {
        pthread_t thread;
        pthread_create(&thread, NULL, run, words + i);
    }
    pause();
}
