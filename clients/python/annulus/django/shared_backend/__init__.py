"""The database backend of the alias ``shared``."""
