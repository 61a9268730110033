"""Stand-ins for one part of Rykte or its surroundings. A fake with a contract passes its suite in `tests/contracts`."""
