"""Renders a simulation as a text trace, a Mermaid sequence diagram, or an SVG or HTML space-time diagram."""
