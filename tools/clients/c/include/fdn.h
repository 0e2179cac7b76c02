/* The headers have a folder of their own, so that fdn's msgpack.h does not hide the header of msgpack-c. */
#include "fdn/fdn.h"
