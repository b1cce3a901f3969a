"""Many short sessions of Anki's library: `anki_reopening.py FILE LABEL`. Prints what the collection has afterwards.

Anki does not wait for its lock. Each session begins right after the previous one, when the daemon reads the file.
"""

import sys

from anki.collection import Collection

SESSIONS = 35
REMOVED_NOTES = 5

path, label = sys.argv[1:]
for number in range(SESSIONS):
    collection = Collection(path)
    deck = collection.decks.id(f"Vocabulary::{label}")
    note = collection.new_note(collection.models.by_name("Basic"))
    note["Front"] = f"{label} {number}"
    note["Back"] = "Größe"
    note.tags = [f"Ärger{number}", f"{label}{number}"]
    collection.add_note(note, deck)
    collection.close()

collection = Collection(path)
collection.decks.select(deck)
collection.sched.answerCard(collection.sched.getCard(), 3)
# The oldest notes are those of an earlier run, which the daemon has published.
collection.remove_notes(sorted(collection.find_notes(""))[:REMOVED_NOTES])
collection.tags.clear_unused_tags()
print(collection.fix_integrity())
print(collection.tags.all())
print(collection.db.all("SELECT flds, tags, reps FROM notes JOIN cards ON nid = notes.id ORDER BY flds"))
collection.close()
