"""The node as a whole: builds all parts from the configuration, and advertises the content of its store."""
