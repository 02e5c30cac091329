"""Type stubs for the parts of pure-sasl that zkfence uses."""
