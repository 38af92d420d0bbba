"""Commands that install, uninstall and diagnose Quarterdeck."""
