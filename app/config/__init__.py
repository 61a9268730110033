"""The options of `rykte serve`: declares them, and turns the user's texts into one valid `Config`.

An option appears in many places: as a flag, as an environment variable, in `--help` and in docs/reference/options.md.
To keep these from drifting apart, each option is declared once, as a field of `Config`, and the rest is generated.

An operator who had to restart a DaemonSet for each typo would lose much time. So we don't stop at the first invalid
option, but collect all mistakes and report them together, each with what to write instead.

**One start.** `app/commands/serve.py` passes the unparsed flags and the environment to `Config.from_options`. Read the
files in this order:

1. `config.py` declares the options, and runs the next three steps. To add an option, add a field there.
2. `option.py` takes each option's text from its flag, its variable or its default, and has it parsed. The parsers are
   in `values.py`, and other commands use them too. `patterns.py` finds the mistakes in a valid regular expression.
3. `defaults.py` fills in what depends on this machine or on other options, such as the address to advertise.
   `addresses.py` asks the kernel for that address.
4. `conflicts.py` finds values that are valid alone but not together, such as two listeners on one port.

While the node runs, `options_file.py` can change two options.

**Terms.**

| Term | Meaning |
| --- | --- |
| flag, variable | The two ways to give an option: `--log-level debug`, or `RYKTE_LOG_LEVEL=debug` |
| text, value | The text is what the user wrote, such as `25MB`. Its parser returns the value, here 25,000,000 |
| mistake | One line for the user that names an option, what is wrong with it, and usually the fix |
| draft | The values and the mistakes so far. It becomes a `Config` if it has no mistakes in the end |
| condition | An option with a certain value on which another option depends, such as `--store layout` |
| advertised address | The IP address at which other nodes reach this one. It decides between IPv4 and IPv6 |
| doctor | The checks of `rykte doctor` (`app/doctor`), which some help texts mention |
"""
