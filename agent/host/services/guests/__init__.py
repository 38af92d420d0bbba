"""Virtual machines and system containers of Proxmox VE, libvirt and LXC. A backend is imported only where it is needed."""
