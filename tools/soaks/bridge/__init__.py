"""`soak bridge`: programs in C and Java that know only ZeroMQ use a cluster with keys, while processes are killed."""
