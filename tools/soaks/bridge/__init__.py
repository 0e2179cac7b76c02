"""`soak bridge`: programs that know only ZeroMQ use a cluster, and must fare as well as on direct connections."""
