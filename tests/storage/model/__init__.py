"""The naive model, which is the executable specification of the rules, and the code that compares the two."""
