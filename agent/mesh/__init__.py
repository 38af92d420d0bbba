"""This node among others: links, admission, access rights, known hosts and other meshes."""
