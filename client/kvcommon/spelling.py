"""Measures how far a name is from the name that it may misspell."""


def edit_distance(one: str, other: str, *, change_cost: int = 1) -> int:
    """Return the cost of the cheapest edits that turn `one` into `other`.

    Adding or leaving out a letter costs 1. Replacing a letter, or swapping it with its neighbor, costs `change_cost`.
    """
    costs = [list(range(len(other) + 1))]  # costs[i][j] turns one[:i] into other[:j]
    for i, letter in enumerate(one, 1):
        above, row = costs[-1], [i]
        for j, wanted in enumerate(other, 1):
            cost = above[j - 1] if letter == wanted else min(above[j] + 1, row[-1] + 1, above[j - 1] + change_cost)
            if i > 1 and j > 1 and letter == other[j - 2] and wanted == one[i - 2]:
                cost = min(cost, costs[-2][j - 2] + change_cost)
            row.append(cost)
        costs.append(row)
    return costs[-1][-1]
