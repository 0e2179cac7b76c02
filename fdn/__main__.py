"""`python -m fdn` is the `fdn` command."""

if __name__ == "__main__":
    from fdn.cli import main

    main()
