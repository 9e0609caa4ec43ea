"""Online execution of SQL migration files (``holdfast migrate``)."""
