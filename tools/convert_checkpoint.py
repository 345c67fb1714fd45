"""The same as `megarl convert`."""

from megarl.commands.convert import main

if __name__ == "__main__":
    main()
