"""Network addresses, the encrypted socket between mirrors, and requests to servers that are not mirrors."""
