"""The OpenStack Cinder driver for Weft; see docs/operating/openstack.md."""
