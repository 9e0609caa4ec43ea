"""Checks that compare what the clients observed with the final contents of the database."""
