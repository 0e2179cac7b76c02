# `make BUILD=somewhere` leaves nothing here. Needs a C11 compiler and libzmq with its headers (Debian: libzmq3-dev).
#
# Edit the library in tools/clients/c, and then run `make copy`. Programs vendor this folder with `cp -r`, which would
# not follow links.
LIBRARY := ../../../tools/clients/c
CC ?= cc
BUILD ?= build
CFLAGS ?= -O2 -g
override CFLAGS += -std=c11 -D_GNU_SOURCE -Wall -Wextra -Wpedantic -Wconversion -Werror
CLIENT := fdn.o sessions.o stopping.o calls.o posts.o receipts.o drops.o flows.o registrations.o stamps.o connection.o \
	moves.o wedges.o attached.o checks.o values.o wire.o msgpack.o
OBJECTS := $(addprefix $(BUILD)/,$(CLIENT) say.o handlers.o peer.o)

$(BUILD)/peer: $(OBJECTS)
	$(CC) $(CFLAGS) -o $@ $^ -lzmq

$(BUILD)/%.o: %.c $(wildcard *.h) | $(BUILD)
	$(CC) $(CFLAGS) -c -o $@ $<

$(BUILD):
	mkdir -p $@

clean:
	rm -rf $(BUILD)

copy:
	cp $(LIBRARY)/src/* $(LIBRARY)/include/fdn/* .

.PHONY: clean copy
