"""Changes of a host: packages, files, units, boots, addresses, disks and images, as its agent notes them."""
