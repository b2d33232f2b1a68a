CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, x REAL, note TEXT, data BLOB,
  stored REAL AS (sin(x)) STORED, text AS (CAST(x AS TEXT)));
CREATE INDEX functions ON t (cos(x), exp(x), ln(x), pow(x, 1.7), text, upper(note), json_array(x),
  format('%.12g', x), round(x, 3), datetime(2460000 + x), note REGEXP '^n[1-4]');
CREATE INDEX partial ON t (note COLLATE NOCASE) WHERE tan(x) > 1;
CREATE TABLE child (key TEXT PRIMARY KEY, parent INT REFERENCES t ON DELETE CASCADE) STRICT, WITHOUT ROWID;
CREATE VIRTUAL TABLE words USING fts5(note);
CREATE VIRTUAL TABLE boxes USING rtree(id, low, high);
CREATE TABLE vectors (v F32_BLOB(2));
CREATE INDEX nearest ON vectors (libsql_vector_idx(v));
CREATE TRIGGER fill AFTER INSERT ON t BEGIN
  INSERT INTO child VALUES ('k' || new.id, new.id);
  INSERT INTO words VALUES (new.note);
  INSERT INTO boxes VALUES (new.id, 0, new.x);
END;
INSERT INTO t (x, note, data) SELECT value / 7.0, 'n' || value, randomblob(4) FROM generate_series(1, 40);
INSERT INTO vectors VALUES (vector32('[1, 2]')), (vector32('[3, 1]'));
BEGIN;
UPDATE t SET note = 'é', data = NULL WHERE id = 2;
SAVEPOINT s;
DELETE FROM t;
ROLLBACK TO s;
DELETE FROM t WHERE id IN (3, 40);
COMMIT;
ALTER TABLE t ADD COLUMN added DEFAULT 9007199254740993;
ALTER TABLE child RENAME COLUMN key TO name;
ALTER TABLE t ALTER COLUMN note TO note TEXT NOT NULL;
CREATE TABLE large AS SELECT zeroblob(100000) AS data FROM generate_series(1, 50);
DELETE FROM large WHERE rowid > 1;
VACUUM;
PRAGMA user_version = 7;
ANALYZE;
CREATE VIEW summary AS SELECT * FROM t JOIN child ON parent = t.id JOIN boxes USING (id);
