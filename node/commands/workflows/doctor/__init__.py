"""`spore doctor`: `examination` gathers the facts about a node, and `checks` turns them into findings with remedies."""
