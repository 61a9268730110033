"""What a node tells its operator: the log, and the Prometheus metrics.

The two files are independent. `log.py` sets the format of the log once for a process, and all other modules then simply
call structlog. `metrics.py` declares every metric in one class, `Metrics`, which a node passes to its components.
"""
