"""The client side of HTTP between mirrors: connection pools, deadlines, errors, and the peers' health and tags."""
