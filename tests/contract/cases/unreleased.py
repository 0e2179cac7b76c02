"""The options and mended results that the last release lacks. Move each case to its feature after the next release."""
