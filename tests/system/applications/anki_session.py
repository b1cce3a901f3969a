"""One session of Anki's library: `anki_session.py FILE LABEL`. It holds an exclusive lock until it ends."""

import contextlib
import sys
import time

from anki.collection import Collection
from anki.errors import DBError

NOTES = 20
ATTEMPTS = 100


def open_collection(path):
    """Anki does not wait for its lock, which it cannot get while the daemon reads the file."""
    for _ in range(ATTEMPTS):
        with contextlib.suppress(DBError):
            return Collection(path)
        time.sleep(0.1)
    return Collection(path)


path, label = sys.argv[1:]
collection = open_collection(path)
deck = collection.decks.id(f"Vocabulary::{label}")
collection.decks.select(deck)
notes = []
for number in range(NOTES):
    note = collection.new_note(collection.models.by_name("Basic"))
    note["Front"] = f"{label} {number}"
    note["Back"] = "Größe"
    note.tags = [f"Ärger{number}", f"{label}{number}", "zoo"]
    collection.add_note(note, deck)
    notes.append(note.id)
card = collection.sched.getCard()
collection.sched.answerCard(card, 3)
collection.remove_notes(notes[-5:])
collection.tags.clear_unused_tags()
collection.close()
