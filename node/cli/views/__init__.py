"""Human-readable output that is too long for its command's module: reports and plots."""
