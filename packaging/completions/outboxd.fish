# The program writes its own completions; loaded with the first Tab after its name.
outboxd completions fish | source
