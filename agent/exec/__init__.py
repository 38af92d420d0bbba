"""Work that operators start on hosts: commands, copied files and the console over ssh."""
