"""Marks the names that a reply repeats from its question.

The class has its own module because mypyc can't compile a subclass of `bytes`.
"""


class QuestionName(bytes):
    """The queried name or one of its ancestors, in the client's letter case.

    As an owner, it is written as a pointer to the question, so it follows the question of a reused reply.
    A stored name that happens to have the same bytes must not do that.
    """

    __slots__ = ()
