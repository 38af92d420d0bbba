"""Access control: decides which keys and logins may command this node, and processes their signed ops."""
