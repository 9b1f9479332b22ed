"""The blocking classes, which are derived from their asyncio twins."""
