package PVE::APIClient::LWP;

# Proxmox loads this module, and the tests reach no use of it.

use v5.36;

1;
