"""One real mirror in each of the roles that it can have in a large cluster."""
