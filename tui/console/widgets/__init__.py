"""The console's widgets. They only draw and handle user input, and never open network connections."""
