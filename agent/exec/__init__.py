"""Work that operators start on hosts: commands, copied files, rolling jobs and the console over ssh."""
