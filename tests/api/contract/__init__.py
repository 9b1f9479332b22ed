"""One way in: a request gets the same checks, in the same order, and the same answer by every transport."""
