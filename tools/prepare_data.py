"""The same as `megarl prepare-data`."""

from megarl.commands.prepare_data import main

if __name__ == "__main__":
    main()
