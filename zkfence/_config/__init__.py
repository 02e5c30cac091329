"""ZooKeeper settings and argument validation.

- ``_settings``: defaults and environment variables.
- ``_acl_text``: parses ACLs.
- ``_arguments``: reports unknown keyword arguments.
"""
