"""The routes by subject. Each module ends with its part of the table `catalog.ROUTES`."""
