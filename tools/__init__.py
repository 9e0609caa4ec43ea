"""Development tools and the launcher. Not part of the installed package."""
