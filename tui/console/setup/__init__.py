"""Forms for small configuration changes: checks, contacts, and ignored services and disks."""
