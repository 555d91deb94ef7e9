"""Human-readable output that is long, or shared between commands: reports and plots."""
