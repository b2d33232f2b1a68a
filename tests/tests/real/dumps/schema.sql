-- Every kind of object and value that a dump has to carry.
CREATE TABLE pets(id INTEGER PRIMARY KEY AUTOINCREMENT, home REFERENCES homes(id), note TEXT);
CREATE TABLE homes(id INTEGER PRIMARY KEY, twice AS (id * 2), r REAL, v, next AS (id + 1) STORED);
CREATE TABLE "order"("a""b" TEXT PRIMARY KEY, v) WITHOUT ROWID;
CREATE TABLE log(entry);
INSERT INTO homes VALUES(1, 1.0 / 3, x'00ff'), (2, 9e999, x''), (3, -9e999, NULL), (4, 1e15, ''),
  (5, 0.1, 1.0), (6, 2.5, -9223372036854775808), (7, 0, CAST(x'636166e9' AS TEXT));
INSERT INTO pets VALUES(4, 1, 'a;' || char(10) || '.b\n' || char(13, 10, 1) || 'it''s ü'), (9, 2, '');
DELETE FROM pets WHERE id = 9;
INSERT INTO "order" VALUES('blob', randomblob(100000)), ('text', printf('%.*c', 100000, ''''));
CREATE INDEX by_note ON pets(lower(note)) WHERE home > 0;
CREATE VIEW names AS SELECT note FROM pets;
CREATE TRIGGER logged AFTER INSERT ON pets BEGIN INSERT INTO log VALUES(new.id); SELECT 1; END;
CREATE VIRTUAL TABLE words USING fts5(body);
CREATE VIRTUAL TABLE "no content" USING fts5(body, content='');
CREATE VIRTUAL TABLE notes USING fts5(note, content=pets, content_rowid=id);
CREATE VIRTUAL TABLE terms USING fts5vocab(words, row);
CREATE VIRTUAL TABLE old USING fts4(body);
CREATE VIRTUAL TABLE boxes USING rtree(id, low, high);
INSERT INTO words VALUES('hello world');
INSERT INTO "no content"(rowid, body) VALUES(7, 'hello');
INSERT INTO notes(notes) VALUES('rebuild');
INSERT INTO old VALUES('hello');
INSERT INTO boxes VALUES(1, 2, 3);
ANALYZE;
