"""Renders a simulation as a text trace, or as a space-time diagram in SVG."""
