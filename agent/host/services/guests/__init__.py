"""Virtual machines and system containers of Proxmox VE, libvirt and LXC. A host without them imports only `hypervisors`."""
