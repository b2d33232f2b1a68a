openapi: 3.1.0
info:
  title: Quorate HTTP API
  version: 0.4.0
  license: { name: MIT OR Apache-2.0, identifier: MIT OR Apache-2.0 }
  description: >-
    Every node serves this API. `x-role` is the least role that an operation needs, on the whole cluster
    unless it has an `x-scope`. With `database`, a role on that database is enough, and without one the
    database appears not to exist. With `visible`, the response is limited to the caller's databases.
    With `own`, an admin of some databases may use the operation for those.
    Any response may gain fields in a later release, even where its schema is shared with a request.
    The libSQL routes (`/db/{db}/v1` to `/v3`, and WebSocket) follow the Hrana
    specification and are not described here. Nor is sqld's first HTTP API (`POST /db/{db}` and
    `GET /db/{db}/version`, also without `/db/{db}`).
servers:
  - url: http://127.0.0.1:2480
security: [{ token: [] }, { password: [] }]

paths:
  /:
    get:
      operationId: getConsole
      summary: The web console
      x-role: none
      security: []
      responses:
        "200": { description: The page., content: { text/html: {} } }
  /console/{file}:
    get:
      operationId: getConsoleFile
      summary: A static file of the web console
      x-role: none
      security: []
      parameters: [{ name: file, in: path, required: true, schema: { type: string }, example: style.css }]
      responses:
        "200": { description: The file., content: { "*/*": {} } }
        default: { $ref: "#/components/responses/Error" }
  /openapi.yaml:
    get:
      operationId: getDescription
      summary: This description
      x-role: none
      security: []
      responses:
        "200": { description: The description., content: { application/yaml: {} } }
  /healthz:
    get:
      operationId: checkLiveness
      summary: Whether the node is running, with or without a quorum
      x-role: none
      security: []
      responses:
        "200": { description: The node is running., content: { text/plain: {} } }
        default: { $ref: "#/components/responses/Error" }
  /readyz:
    get:
      operationId: checkReadiness
      summary: Whether the node can serve requests
      x-role: none
      security: []
      parameters:
        - { name: mode, in: query, schema: { enum: [read, write], default: write }, example: read }
        - { name: db, in: query, description: "Consider only this database. Once there are users, this needs a role on it.", schema: { type: string }, example: demo }
      responses:
        "200": { description: Ready., content: { application/json: { schema: { $ref: "#/components/schemas/Readiness" } } } }
        "503": { description: Not ready., content: { application/json: { schema: { $ref: "#/components/schemas/Readiness" } } } }
        default: { $ref: "#/components/responses/Error" }
  /status:
    get:
      operationId: getStatus
      summary: The node's view of itself and the cluster
      description: Each parameter makes the node ask all servers, for up to 2 s.
      x-role: monitor
      parameters:
        - { name: db, in: query, description: "Adds `shards` for this database, or for all if empty.", schema: { type: string }, example: demo }
        - { name: latency, in: query, schema: { type: boolean }, example: true }
        - { name: messages, in: query, schema: { type: boolean }, example: true }
      responses:
        "200": { description: The status., content: { application/json: { schema: { $ref: "#/components/schemas/Status" } } } }
        default: { $ref: "#/components/responses/Error" }
  /overview:
    get:
      operationId: getOverview
      summary: The status, problems, redundancy, lag and recent events
      x-role: monitor
      responses:
        "200": { description: The overview., content: { application/json: { schema: { $ref: "#/components/schemas/Overview" } } } }
        default: { $ref: "#/components/responses/Error" }
  /layout:
    get:
      operationId: getLayout
      summary: Servers, shards and owners, for clients
      x-role: monitor
      x-scope: visible
      responses:
        "200": { description: The layout., content: { application/json: { schema: { $ref: "#/components/schemas/Layout" } } } }
        default: { $ref: "#/components/responses/Error" }
  /events:
    get:
      operationId: followLayout
      summary: The layout and each change of it
      x-role: monitor
      x-scope: visible
      responses:
        "200": { description: "Server-sent `layout` events, whose data is as for `/layout`, and `changes` events, which list only the databases that have changed, and in `dropped` those that are gone. If `Accept` names `text/event-stream`, a `wait` event replaces an error that may pass.", content: { text/event-stream: {} } }
        default: { $ref: "#/components/responses/Error" }
  /metrics:
    get:
      operationId: getMetrics
      summary: Prometheus metrics
      x-role: monitor
      responses:
        "200": { description: The Prometheus text format., content: { text/plain: {} } }
        default: { $ref: "#/components/responses/Error" }
  /db:
    get:
      operationId: listDatabases
      summary: List the databases
      x-role: monitor
      x-scope: visible
      responses:
        "200":
          description: The databases.
          content: { application/json: { schema: { type: array, items: { $ref: "#/components/schemas/Database" } } } }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}:
    get:
      operationId: getDatabase
      summary: One database, with its settings
      x-role: monitor
      x-scope: database
      parameters: [$ref: "#/components/parameters/db"]
      responses:
        "200": { description: The database., content: { application/json: { schema: { $ref: "#/components/schemas/Database" } } } }
        default: { $ref: "#/components/responses/Error" }
    put:
      operationId: createDatabase
      summary: Create a database
      x-role: admin
      x-scope: own
      parameters: [{ name: db, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: orders }]
      requestBody:
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                settings: { $ref: "#/components/schemas/Settings" }
                like: { $ref: "#/components/schemas/OptionalName", description: The database whose settings replace the node's defaults. }
                dry_run: { type: boolean, description: "Change nothing, and return 200 with `plan`." }
            example: { settings: { changeFeed: true } }
      responses:
        "201": { $ref: "#/components/responses/Change" }
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    patch:
      operationId: configureDatabase
      summary: Replace some settings of a database, or drop shards
      x-role: admin
      x-scope: own
      parameters: [{ name: db, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: orders }, $ref: "#/components/parameters/confirm"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                settings: { $ref: "#/components/schemas/Settings" }
                drop_shards: { type: array, items: { $ref: "#/components/schemas/Name" }, description: Their files are archived. }
                expect: { anyOf: [$ref: "#/components/schemas/PlannedChanges", type: "null"], description: Refuse unless the `moves` of a dry run still hold. }
                dry_run: { type: boolean, description: "Change nothing, and return 200 with `plan`." }
            example: { settings: { maxSize: 500 } }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    delete:
      operationId: dropDatabase
      summary: Drop a database and archive its files
      x-role: admin
      x-scope: own
      parameters: [{ name: db, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: orders }, $ref: "#/components/parameters/confirm"]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/copies:
    get:
      operationId: listCopies
      summary: The state of each copy
      x-role: monitor
      x-scope: database
      parameters: [$ref: "#/components/parameters/db"]
      responses:
        "200":
          description: The copies.
          content: { application/json: { schema: { type: array, items: { $ref: "#/components/schemas/Copy" } } } }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/query:
    post:
      operationId: query
      summary: Run a read-only transaction
      x-role: reader
      x-scope: database
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/SqlRequest" }
            example: { sql: "SELECT ?, 1.5, NULL, x'00ff'", args: [text], consistency: linearizable }
      responses:
        "200": { $ref: "#/components/responses/Sql" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/execute:
    post:
      operationId: execute
      summary: Run a transaction that may write
      x-role: writer
      x-scope: database
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/SqlRequest" }
            example:
              statements:
                - sql: CREATE TABLE IF NOT EXISTS people (name TEXT)
                - { sql: "INSERT INTO people VALUES (:name)", args: { name: Ada } }
              timeout_ms: 30000
      responses:
        "200": { $ref: "#/components/responses/Sql" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/changes:
    get:
      operationId: readChanges
      summary: Read the change feed of a shard
      description: >-
        Returns a page, or server-sent events if `Accept` names `text/event-stream`. The status is 409 if
        the feed is off or its next event cannot be sent as requested, and 410 if the position is gone.
        A stream gets the event `wait` instead of an error
        that may pass, such as a refusal by a node that has not joined. The guide describes the events.
      x-role: reader
      x-scope: database
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/shard"
        - { name: after, in: query, description: "A position, `now` or `earliest`.", schema: { type: string, default: now } }
        - { name: Last-Event-ID, in: header, description: A position that replaces `after`., schema: { type: string } }
        - { name: tables, in: query, description: Names separated by commas., schema: { type: string } }
        - { name: snapshot, in: query, description: "List all rows at `now`, or if the position is gone.", schema: { type: boolean }, example: true }
        - { name: limit, in: query, description: The most events in a page., schema: { type: integer, minimum: 1, default: 1000 } }
        - { name: format, in: query, description: "`typed` gives each column one JSON type, and `connect` adds Kafka Connect's key and schemas.", schema: { enum: [plain, typed, connect], default: plain } }
        - { name: on_mismatch, in: query, description: What those do with a value that does not fit its column., schema: { enum: [error, "null"], default: error } }
        - { name: wait_ms, in: query, description: "How long a page waits for an event, up to a minute.", schema: { type: integer, default: 0 } }
      responses:
        "200":
          description: The next events. Apply `reset`, then `schemas`, then `changes`.
          content:
            text/event-stream: {}
            application/json:
              schema:
                type: object
                required: [changes, schemas, reset, next, lsn, snapshot, more]
                properties:
                  changes: { type: array, items: { type: object }, description: "Row events, in Debezium's envelope. The integer `source.lsn` orders them." }
                  schemas: { type: array, items: { type: object } }
                  reset: { type: boolean, description: The page begins a snapshot that replaces everything so far. }
                  next: { type: string, description: The position after this page. }
                  lsn: { type: integer, description: The `source.lsn` up to which the feed has been read. }
                  snapshot: { type: boolean, description: The rest of a snapshot follows. }
                  more: { type: boolean, description: Further events may be available at once. }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/session:
    post:
      operationId: openSession
      summary: Open a session for exactly-once writes
      x-role: writer
      x-scope: database
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      responses:
        "200":
          description: The session, for `once` in `/execute`.
          content: { application/json: { schema: { type: object, required: [session], properties: { session: { type: string } } } } }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/verify:
    post:
      operationId: verifyShard
      summary: Compare the content of all copies of a shard
      x-role: admin
      x-scope: database
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        content:
          application/json:
            schema: { type: object, additionalProperties: false, properties: { timeout_ms: { $ref: "#/components/schemas/Timeout" } } }
            example: { timeout_ms: 30000 }
      responses:
        "200": { description: The comparison., content: { application/json: { schema: { $ref: "#/components/schemas/Comparison" } } } }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/sync:
    post:
      operationId: syncCopies
      summary: Start bringing this node's copies up to date
      x-role: admin
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                full: { type: boolean, description: Transfer a snapshot even if the log would be enough. }
                force: { type: boolean, description: "With `full`: replace even a healthy copy." }
            example: { full: false }
      responses:
        "200":
          description: What was started for each shard.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [shard, how]
                  properties:
                    shard: { type: string }
                    how: { enum: [up-to-date, delta, full, asked, nobody-else, offline, not-here] }
                    from: { type: integer }
                    to: { type: integer }
                    replaces: { type: [integer, "null"] }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/snapshot:
    post:
      operationId: snapshotShard
      summary: Store a snapshot of a shard in the continuous backup, and wait for it
      x-role: admin
      x-scope: database
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                timeout_ms: { $ref: "#/components/schemas/Timeout", description: How long to wait. The default is one hour. }
            example: { timeout_ms: 60000 }
      responses:
        "200":
          description: The snapshot is in the store.
          content:
            application/json:
              schema:
                type: object
                required: [shard, lsn, time]
                properties:
                  shard: { type: string }
                  lsn: { type: integer }
                  time: { type: string }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/transactions:
    post:
      operationId: findTransactions
      summary: Find transactions of a shard in the continuous backup
      description: Like `quorate backups transactions`. It changes nothing, and returns no row's content.
      x-role: admin
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                since: { type: [string, "null"], description: "A time such as `2 hours ago`. The default is an hour before `until`." }
                until: { type: [string, "null"], description: The default is the last write in the backup. }
                tables: { $ref: "#/components/schemas/Strings", description: Only transactions that have changed one of these. }
                min_rows: { type: integer, minimum: 0, maximum: 9007199254740991 }
                identity: { $ref: "#/components/schemas/BackupIdentity" }
            example: { since: 1 hour ago, min_rows: 1 }
      responses:
        "200":
          description: The newest 200 transactions that match, oldest first.
          content:
            application/json:
              schema:
                type: object
                required: [transactions, omitted, gaps, begins]
                properties:
                  omitted: { type: integer, description: The number of older ones that match too. }
                  gaps: { $ref: "#/components/schemas/Strings", description: The parts of the period that the backup lacks. }
                  begins: { type: [string, "null"], description: The time of the oldest snapshot. }
                  transactions:
                    type: array
                    items:
                      type: object
                      properties:
                        id: { type: string }
                        lsn: { type: integer }
                        time: { type: string }
                        user: { type: [string, "null"] }
                        whole_entry: { type: boolean, description: Whether this is a log entry that may hold several transactions. }
                        other: { $ref: "#/components/schemas/Strings", description: "Changes of the schema, and restores." }
                        tables:
                          type: object
                          additionalProperties:
                            type: object
                            properties: { inserted: { type: integer }, updated: { type: integer }, deleted: { type: integer } }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/undo:
    post:
      operationId: undoTransaction
      summary: Put back the rows that a transaction has deleted or overwritten
      description: Like `quorate backups undo`. The node needs room for two copies of the shard in `TMPDIR` or `/var/tmp`.
      x-role: admin
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [id]
              properties:
                id: { type: string, pattern: "^[0-9]{1,18}(\\.[0-9]{1,9})?$", description: An ID from `/transactions`. }
                tables: { $ref: "#/components/schemas/Strings", description: Undo only the changes to these. }
                remove_inserted: { type: boolean, description: Also delete all rows that the transaction has inserted. }
                dry_run: { type: boolean, description: Only look for conflicts. }
                identity: { $ref: "#/components/schemas/BackupIdentity" }
            example: { id: "4711.2", dry_run: true }
      responses:
        "200":
          description: The plan. Nothing was changed unless `applied` is true.
          content:
            application/json:
              schema:
                type: object
                required: [id, applied, tables, conflicts, renumbered]
                properties:
                  id: { type: string }
                  applied: { type: boolean }
                  conflicts: { $ref: "#/components/schemas/Strings" }
                  renumbered: { type: object, description: "Rows that get another hidden rowid, by table.", additionalProperties: { type: integer } }
                  tables:
                    type: array
                    items:
                      type: object
                      properties:
                        table: { type: string }
                        reinserted: { type: integer }
                        reverted: { type: integer }
                        removed: { type: integer }
                        kept: { type: integer }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/usage:
    get:
      operationId: getUsage
      summary: The size, quota and load of a database, with its costliest statements
      x-role: admin
      x-scope: database
      parameters: [$ref: "#/components/parameters/db"]
      responses:
        "200":
          description: The report.
          content: { application/json: { schema: { $ref: "#/components/schemas/Usage" } } }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/backup:
    get:
      operationId: downloadShard
      summary: Download a shard
      description: The file includes every write that was acknowledged before the request. Otherwise the status is 503.
      x-role: admin
      x-scope: database
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/shard"
        - { name: allow_stale, in: query, description: Take this node's copy even if it may lack acknowledged writes., schema: { type: boolean }, example: false }
      responses:
        "200":
          description: A SQLite file.
          headers:
            x-quorate-lsn: { description: The last log entry in the file., schema: { type: integer } }
            x-quorate-may-lack-writes: { description: The copy could not be confirmed to be current. Never true without `allow_stale`., schema: { type: boolean } }
          content: { application/vnd.sqlite3: {} }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/restore:
    post:
      operationId: restoreShard
      summary: Replace a shard's content with a SQLite file
      x-role: admin
      x-scope: database
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/shard"
        - { name: timeout_ms, in: query, description: Counted from the end of the upload., schema: { type: integer }, example: 60000 }
        - $ref: "#/components/parameters/confirm"
        - { name: only_if_awaited, in: query, description: Refuse unless a recovery has left the shard waiting for a file., schema: { type: boolean } }
      requestBody: { required: true, content: { application/vnd.sqlite3: {}, application/octet-stream: { schema: { type: string, format: binary } } } }
      responses:
        "200": { $ref: "#/components/responses/Restored" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/import:
    post:
      operationId: importDatabase
      summary: Create a database from a SQLite file
      description: The database accepts no request until it has its content. If the import fails, it is dropped.
      x-role: admin
      x-scope: own
      parameters:
        - { name: db, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: imported }
        - { name: settings, in: query, content: { application/json: { schema: { $ref: "#/components/schemas/Settings" } } } }
        - name: request_bytes
          in: query
          description: >-
            Instead of `settings`: the body begins with a JSON object of this length. It may have `settings` and `like`, as
            for creating a database, and has in `files` the size of each shard's file. The files follow, sorted by shard.
          schema: { type: integer, minimum: 0, maximum: 4194304 }
      requestBody: { required: true, content: { application/vnd.sqlite3: {}, application/octet-stream: { schema: { type: string, format: binary } } } }
      responses:
        "201": { $ref: "#/components/responses/Restored" }
        "431": { description: "The settings exceed the 16 KiB of a request's head. Use `request_bytes`." }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/clone:
    post:
      operationId: cloneDatabase
      summary: Create a database from another one
      description: >-
        Needs the role on both. Each of `settings` replaces the setting of the same name, and `shards` must include those of
        the source. The database accepts no request until it has its content. If the clone fails, it is dropped.
      x-role: admin
      x-scope: own
      parameters:
        - { name: db, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: cloned }
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [from]
              properties:
                from: { $ref: "#/components/schemas/Name" }
                settings: { $ref: "#/components/schemas/Settings" }
                allow_stale: { type: boolean, description: "Take the node's copies, even if they may lack acknowledged writes." }
            example: { from: demo }
      responses:
        "201": { $ref: "#/components/responses/Restored" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/owner:
    put:
      operationId: setOwner
      summary: Set or clear the static owner of a shard
      x-role: admin
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                server: { $ref: "#/components/schemas/OptionalName", description: Null for automatic ownership. }
                dry_run: { type: boolean, description: "Change nothing, and return 200 with `plan`." }
            example: { server: n1 }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/copies/{server}:
    patch:
      operationId: changeCopy
      summary: Take a copy offline, or bring it back
      x-role: admin
      parameters: [$ref: "#/components/parameters/db", $ref: "#/components/parameters/shard", $ref: "#/components/parameters/server"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [offline]
              properties:
                offline: { type: boolean }
            example: { offline: false }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /db/{db}/signed-tokens:
    patch:
      operationId: inheritRevocations
      summary: Take over the revocations of a database that is restored from another cluster
      x-role: admin
      parameters: [$ref: "#/components/parameters/db"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [keys]
              properties:
                issued_by: { type: [integer, "null"], minimum: 0, description: Revokes the tokens that were issued by this Unix time. }
                keys:
                  type: array
                  description: Revokes the tokens of these public keys.
                  items: { type: array, minItems: 32, maxItems: 32, items: { type: integer, minimum: 0, maximum: 255 } }
            example: { issued_by: null, keys: [] }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    delete:
      operationId: revokeSignedTokens
      summary: Revoke the signed tokens that have been issued for a database so far
      x-role: admin
      parameters: [$ref: "#/components/parameters/db"]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /identity:
    get:
      operationId: getIdentity
      summary: The caller's name and role
      x-role: monitor
      x-scope: visible
      responses:
        "200": { description: The caller., content: { application/json: { schema: { $ref: "#/components/schemas/Identity" } } } }
        default: { $ref: "#/components/responses/Error" }
  /admin/servers:
    get:
      operationId: listServers
      summary: Each server's release, disk, certificate and recent load
      x-role: monitor
      responses:
        "200": { description: The servers that answered within 2 s., content: { application/json: { schema: { $ref: "#/components/schemas/Processes" } } } }
        default: { $ref: "#/components/responses/Error" }
  /admin/servers/{server}:
    delete:
      operationId: removeServer
      summary: Remove a server from the cluster
      x-role: admin
      parameters: [$ref: "#/components/parameters/server", $ref: "#/components/parameters/confirm"]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/servers/{server}/drain:
    put:
      operationId: setDraining
      summary: Start moving a server's copies elsewhere, or let it take copies again
      x-role: admin
      parameters: [$ref: "#/components/parameters/server"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [draining]
              properties:
                draining: { type: boolean }
            example: { draining: true }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/servers/{server}/role:
    put:
      operationId: setRole
      summary: Make a server a master or a replica
      x-role: admin
      parameters: [$ref: "#/components/parameters/server", $ref: "#/components/parameters/confirm"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [role]
              properties:
                role: { enum: [master, replica] }
            example: { role: master }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/servers/{server}/registration:
    put:
      operationId: setRegistration
      summary: Choose whether a server stays a member while it is down
      x-role: admin
      parameters: [$ref: "#/components/parameters/server"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [registration]
              properties:
                registration: { enum: [static, dynamic] }
            example: { registration: static }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/version:
    get:
      operationId: getVersion
      summary: The cluster version, and each server's release
      x-role: admin
      responses:
        "200": { description: The versions., content: { application/json: { schema: { $ref: "#/components/schemas/Upgrade" } } } }
        default: { $ref: "#/components/responses/Error" }
    put:
      operationId: finalizeUpgrade
      summary: Raise the cluster version, after which no server can go back to the previous release
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [cluster_version]
              properties:
                cluster_version: { $ref: "#/components/schemas/ClusterVersion" }
            example: { cluster_version: 31 }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/allowed-origins:
    get:
      operationId: getAllowedOrigins
      summary: The origins of the web pages that may use the API
      x-role: admin
      responses:
        "200": { description: The origins., content: { application/json: { schema: { $ref: "#/components/schemas/Origins" } } } }
        default: { $ref: "#/components/responses/Error" }
    put:
      operationId: setAllowedOrigins
      summary: Replace those origins
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/Origins" }
            example: { origins: ["https://app.example.com"] }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/tie-breakers:
    get:
      operationId: getTieBreakers
      summary: The preferred tie-breakers
      x-role: admin
      responses:
        "200": { description: The servers., content: { application/json: { schema: { $ref: "#/components/schemas/TieBreakers" } } } }
        default: { $ref: "#/components/responses/Error" }
    put:
      operationId: setTieBreakers
      summary: Choose the preferred tie-breakers
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/TieBreakers" }
            example: { servers: [n1] }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/backup-recipients:
    get:
      operationId: getBackupRecipients
      summary: The public keys to which the continuous backup is encrypted
      x-role: admin
      responses:
        "200": { description: The keys., content: { application/json: { schema: { $ref: "#/components/schemas/Recipients" } } } }
        default: { $ref: "#/components/responses/Error" }
    put:
      operationId: setBackupRecipients
      summary: Replace those keys
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/Recipients" }
            example: { recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p] }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/recovery/plan:
    post:
      operationId: planRecovery
      summary: Show what a recovery from a lost quorum would keep and lose
      description: Compares the logs of all running servers. It needs no quorum and changes nothing.
      x-role: admin
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/RecoveryRequest" }, example: { shards: [] } } } }
      responses:
        "200": { description: The plan., content: { application/json: { schema: { $ref: "#/components/schemas/RecoveryPlan" } } } }
        default: { $ref: "#/components/responses/Error" }
  /admin/recovery:
    post:
      operationId: recover
      summary: Carry out a recovery plan, if it still holds
      description: Acknowledged writes may be lost. The shards have started when a further plan has none `starting`. One that does not continue from a copy waits for a restore.
      x-role: admin
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/RecoveryRequest" }, example: { approved: 1, stopped: [n2, n3] } } } }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/restoration:
    put:
      operationId: beginRestoration
      summary: Begin the restore of a whole cluster
      description: For `quorate restore-cluster`. It begins only in a cluster without databases, which refuses writes until it is finished.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/Restoration" }
            example: { source: 0123456789abcdef0123456789abcdef }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/restoration/finish:
    post:
      operationId: finishRestoration
      summary: Finish the restore of a whole cluster
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [restoration, credentials]
              properties:
                restoration: { $ref: "#/components/schemas/Restoration" }
                credentials: { type: object, description: Those of the backup's newest manifest. }
            example: { restoration: { source: 0123456789abcdef0123456789abcdef }, credentials: { users: {}, signed_tokens: { keys: {}, revoked: {} } } }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/merge:
    post:
      operationId: mergeCluster
      summary: Start or renew a merge of this cluster into another
      x-role: admin
      parameters: [$ref: "#/components/parameters/confirm"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [into]
              properties:
                into: { $ref: "#/components/schemas/ClusterId" }
            example: { into: 0123456789abcdef0123456789abcdef }
      responses:
        "202": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/backups:
    get:
      operationId: listBackups
      summary: The timelines in this node's backup store, including those of dropped databases
      description: Lists the store, like `quorate backups list --json`. It needs no quorum. Empty without `--backup-to`.
      x-role: admin
      responses:
        "200":
          description: The timelines.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  properties:
                    database: { type: string }
                    shard: { type: string }
                    timeline: { type: string }
                    ended: { enum: [dropped, continued, null] }
                    snapshots: { type: integer }
                    segments: { type: integer }
                    newest_snapshot_lsn: { type: [integer, "null"] }
                    ranges:
                      type: array
                      description: The restorable points. All bounds are inclusive.
                      items:
                        type: object
                        properties:
                          first_lsn: { type: integer }
                          last_lsn: { type: integer }
                          from: { type: string }
                          until: { type: string }
        default: { $ref: "#/components/responses/Error" }
  /admin/archives:
    get:
      operationId: listArchives
      summary: The databases that merges have archived on this node
      x-role: admin
      responses:
        "200":
          description: The archives.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  properties:
                    database: { type: string }
                    file: { type: string }
                    restore: { type: string, description: The command that restores it. }
        default: { $ref: "#/components/responses/Error" }
  /admin/activity:
    get:
      operationId: listActivity
      summary: The running statements and open transactions of the cluster
      x-role: admin
      x-scope: own
      responses:
        "200":
          description: The activity, oldest first.
          content:
            application/json:
              schema:
                type: object
                required: [activity, unanswered]
                properties:
                  unanswered: { $ref: "#/components/schemas/Strings", description: Servers whose work is missing. }
                  activity:
                    type: array
                    items:
                      type: object
                      properties:
                        id: { type: string }
                        user: { type: string }
                        client: { type: [string, "null"], description: The IP address of its client or proxy. }
                        database: { type: string }
                        shard: { type: string }
                        transaction: { type: boolean, description: Whether it is an interactive transaction. }
                        age_ms: { type: integer }
                        state: { enum: [running, idle, blocked, waiting, committing, stopping] }
                        holds_lock: { type: boolean }
                        sql: { type: string, description: The first 500 bytes of its current or last statements. }
        default: { $ref: "#/components/responses/Error" }
  /admin/usage:
    get:
      operationId: listUsage
      summary: The size, quota and load of each database
      x-role: admin
      x-scope: own
      responses:
        "200":
          description: The report, without statements.
          content: { application/json: { schema: { $ref: "#/components/schemas/Usage" } } }
        default: { $ref: "#/components/responses/Error" }
  /admin/activity/{id}:
    delete:
      operationId: cancelActivity
      summary: End a statement or a transaction
      description: The status is 504 if it has not ended after 10 s.
      x-role: admin
      x-scope: own
      parameters: [{ name: id, in: path, required: true, schema: { type: string, minLength: 1 }, example: "n1:4711" }]
      responses:
        "204": { description: "It was cancelled, or has completed in the meantime." }
        default: { $ref: "#/components/responses/Error" }
  /admin/keys:
    get:
      operationId: listKeys
      summary: List the keys that verify signed tokens
      x-role: admin
      responses:
        "200":
          description: The keys.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [name, key]
                  properties: { name: { type: string }, key: { type: string, description: In URL-safe base64. } }
        default: { $ref: "#/components/responses/Error" }
  /admin/keys/{key}:
    put:
      operationId: addKey
      summary: Accept the tokens that a key has signed
      x-role: admin
      parameters: [{ name: key, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: app }]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [key]
              properties:
                key: { type: string, description: "An Ed25519 public key, in PEM format or URL-safe base64." }
            example: { key: "l0ZEzXzoZ9JitW16kDf-b8s5Jk9x70G7boiDDn5xguQ" }
      responses:
        "201": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    delete:
      operationId: dropKey
      summary: Drop a key, which revokes its tokens
      x-role: admin
      parameters: [{ name: key, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: app }]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/users:
    get:
      operationId: listUsers
      summary: List the users
      x-role: admin
      responses:
        "200":
          description: The users.
          content: { application/json: { schema: { type: array, items: { $ref: "#/components/schemas/User" } } } }
        default: { $ref: "#/components/responses/Error" }
  /admin/users/{user}:
    put:
      operationId: addUser
      summary: Add a user
      x-role: admin
      parameters: [{ name: user, in: path, required: true, schema: { $ref: "#/components/schemas/UserName" }, example: guest }]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [grants]
              properties:
                grants: { $ref: "#/components/schemas/Grants" }
                password: { anyOf: [$ref: "#/components/schemas/Password", type: "null"] }
            example: { grants: { demo: reader } }
      responses:
        "201": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    get:
      operationId: getUser
      summary: One user
      x-role: admin
      parameters: [{ name: user, in: path, required: true, schema: { $ref: "#/components/schemas/UserName" }, example: guest }]
      responses:
        "200": { description: The user., content: { application/json: { schema: { $ref: "#/components/schemas/User" } } } }
        default: { $ref: "#/components/responses/Error" }
    delete:
      operationId: dropUser
      summary: Drop a user with all tokens
      x-role: admin
      parameters: [{ name: user, in: path, required: true, schema: { $ref: "#/components/schemas/UserName" }, example: guest }]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/users/{user}/grants/{pattern}:
    put:
      operationId: grant
      summary: Set a user's role on the databases that match a pattern
      x-role: admin
      parameters: [$ref: "#/components/parameters/user", { name: pattern, in: path, required: true, schema: { $ref: "#/components/schemas/Pattern" }, example: tenant_* }]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [role]
              properties:
                role: { $ref: "#/components/schemas/Role" }
            example: { role: reader }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    delete:
      operationId: revoke
      summary: Remove a grant
      x-role: admin
      parameters: [$ref: "#/components/parameters/user", { name: pattern, in: path, required: true, schema: { $ref: "#/components/schemas/Pattern" }, example: tenant_* }]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/users/{user}/password:
    put:
      operationId: setPassword
      summary: Set a user's password
      x-role: admin
      parameters: [$ref: "#/components/parameters/user"]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              required: [password]
              properties:
                password: { $ref: "#/components/schemas/Password" }
            example: { password: an example only }
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
    delete:
      operationId: removePassword
      summary: Leave a user only tokens
      x-role: admin
      parameters: [$ref: "#/components/parameters/user"]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/users/{user}/tokens:
    post:
      operationId: addToken
      summary: Create a token
      x-role: admin
      parameters: [$ref: "#/components/parameters/user"]
      requestBody:
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                name: { anyOf: [$ref: "#/components/schemas/UserName", type: "null"] }
                expires_seconds: { type: [integer, "null"], minimum: 1, maximum: 3153600000, description: By default it never expires. }
                limit: { anyOf: [$ref: "#/components/schemas/Grants", type: "null"], description: The most that it may do. }
            example: { name: ci, expires_seconds: 3600 }
      responses:
        "201": { description: The token., content: { application/json: { schema: { $ref: "#/components/schemas/NewToken" } } } }
        default: { $ref: "#/components/responses/Error" }
  /admin/users/{user}/tokens/{token}:
    delete:
      operationId: dropToken
      summary: Revoke a token
      x-role: admin
      parameters: [$ref: "#/components/parameters/user", { name: token, in: path, required: true, schema: { $ref: "#/components/schemas/UserName" }, example: ci }]
      responses:
        "200": { $ref: "#/components/responses/Change" }
        default: { $ref: "#/components/responses/Error" }
  /admin/stop:
    post:
      operationId: stopNode
      summary: Stop the node gracefully
      description: >-
        The node first fails `/readyz`, then closes its HTTP port and finishes the requests that it has accepted.
        If the cluster or a shard would lose its quorum, it keeps running and answers 409 with the kind `ends-quorum`.
      x-role: admin
      requestBody:
        content:
          application/json:
            schema: { type: object, additionalProperties: false, properties: { force: { type: boolean, description: Stop even if that ends a quorum. } } }
            example: { force: false }
      responses:
        "200":
          description: The node has stopped.
          content:
            application/json:
              schema:
                type: object
                required: [graceful, reason]
                properties:
                  graceful: { type: boolean, description: Whether the cluster recorded the departure. }
                  reason: { type: string }
                  notes: { $ref: "#/components/schemas/Strings", description: The consequences of the server's absence. }
        default: { $ref: "#/components/responses/Error" }

components:
  securitySchemes:
    token: { type: http, scheme: bearer, description: "A user's token, a signed token, or the node's admin token." }
    password: { type: http, scheme: basic, description: Not accepted from web pages. }
  parameters:
    db: { name: db, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: demo }
    shard: { name: shard, in: query, schema: { type: string, default: main }, example: main }
    server: { name: server, in: path, required: true, schema: { $ref: "#/components/schemas/Name" }, example: n1, description: Name or ID. }
    confirm:
      name: x-quorate-confirm
      in: header
      description: >-
        The effects that the caller accepts, separated by commas: `drops-data` and `ends-quorum`. A request that has one
        of them without naming it changes nothing, and gets 409 with that `kind`.
      schema: { type: string }
    user: { name: user, in: path, required: true, schema: { $ref: "#/components/schemas/UserName" }, example: app }
  responses:
    Error:
      description: The request failed.
      content:
        application/json:
          schema:
            type: object
            required: [error, kind]
            properties:
              error: { type: string }
              outcome: { enum: [nothing-done, done, unknown], description: Whether an SQL request was applied. }
              kind: { type: string, description: Stable; see docs/reference/errors.md. New kinds may be added. }
              statement: { type: integer, description: The index of the failed statement. }
              code: { type: integer, description: "SQLite's extended result code, or 0." }
    Change:
      description: The change is committed, unless it was a dry run.
      content:
        application/json:
          schema:
            type: object
            required: [version, pending, warnings]
            properties:
              version: { type: integer, description: Of the cluster configuration. }
              pending: { $ref: "#/components/schemas/Strings", description: Servers on which the result is not usable yet. }
              warnings: { $ref: "#/components/schemas/Strings", description: Effects that may be unintended. }
              plan:
                type: object
                description: The result of a dry run.
                required: [moves, lost]
                properties:
                  moves: { $ref: "#/components/schemas/PlannedChanges" }
                  lost: { $ref: "#/components/schemas/Strings", description: The content of the dropped shards. }
                  consequences:
                    type: array
                    description: The effects that the real request must confirm.
                    items: { type: object, properties: { kind: { enum: [drops-data, ends-quorum] }, message: { type: string } } }
    Restored:
      description: The file is in effect.
      content:
        application/json:
          schema:
            type: object
            required: [shard, lsn, bytes]
            properties:
              shard: { type: string }
              lsn: { type: integer }
              bytes: { type: integer }
              recovered_from: { type: object, description: Set if the shard was stuck. }
              pending: { $ref: "#/components/schemas/Strings" }
              warnings: { $ref: "#/components/schemas/Strings" }
    Sql:
      description: The transaction succeeded. A large result is streamed, and is complete only if the JSON is.
      content:
        application/json:
          schema:
            type: object
            required: [lsn, results]
            properties:
              lsn: { type: integer }
              token: { type: string, description: A consistency token for later queries. }
              feed:
                type: object
                description: The end of the change feed in the state that was read or left, if requested and the feed is on.
                required: [position, lsn]
                properties: { position: { type: string }, lsn: { type: integer } }
              results:
                type: array
                items:
                  type: object
                  required: [columns, rows, affected]
                  properties:
                    columns: { $ref: "#/components/schemas/Strings" }
                    rows: { type: array, items: { type: array, items: { $ref: "#/components/schemas/Value" } } }
                    affected: { type: integer }
                    last_insert_rowid: { type: integer, format: int64 }
  schemas:
    LogEnd: { type: object, required: [index, term], properties: { index: { type: integer, minimum: 0, maximum: 18446744073709551615 }, term: { type: integer, minimum: 0, maximum: 18446744073709551615 } } }
    SurvivingCopy: { type: object, properties: { server: { type: string }, end: { $ref: "#/components/schemas/LogEnd" }, is_damaged: { type: boolean } } }
    RecoveryRequest:
      type: object
      additionalProperties: false
      properties:
        may_replace_cluster: { type: boolean, description: Whether the survivors may become a new cluster. }
        shards: { $ref: "#/components/schemas/Strings", description: Each is DB or DB/SHARD. The default is all. }
        backups:
          type: object
          description: Where the continuous backup ends, by the `log` of a shard in the plan.
          propertyNames: { pattern: "^[1-9][0-9]{0,17}$" }
          additionalProperties: { type: object, additionalProperties: false, required: [cluster, end], properties: { cluster: { type: string }, end: { $ref: "#/components/schemas/LogEnd" } } }
        stopped: { $ref: "#/components/schemas/Strings", description: Confirms that these servers are stopped. It must name all that are `missing` in the plan. }
        approved: { type: [integer, "null"], minimum: 0, maximum: 4294967295, description: The `id` of the plan to carry out. }
    RecoveryPlan:
      type: object
      properties:
        id: { type: integer }
        cluster:
          type: [object, "null"]
          description: The cluster that is replaced, and the servers of the new one.
          properties: { id: { type: string }, servers: { $ref: "#/components/schemas/Strings" }, configuration_from: { type: string }, configuration_version: { type: integer } }
        survivors: { $ref: "#/components/schemas/Strings" }
        missing: { $ref: "#/components/schemas/Strings" }
        shards:
          type: array
          items:
            type: object
            properties:
              database: { type: string }
              shard: { type: string }
              cluster: { type: string }
              log: { type: integer }
              source: { anyOf: [const: nothing, { type: object, properties: { copy: { $ref: "#/components/schemas/SurvivingCopy" }, backup: { $ref: "#/components/schemas/LogEnd" } } }] }
              archived: { type: array, items: { $ref: "#/components/schemas/SurvivingCopy" } }
              unusable: { $ref: "#/components/schemas/Strings", description: "The survivors whose logs end later than the source, but whose files cannot be used." }
              missing: { $ref: "#/components/schemas/Strings" }
        unaffected: { type: integer, description: The number of shards that have a quorum. }
        starting: { type: integer, description: The number of shards that an earlier recovery is starting. }
        leaving_zone: { $ref: "#/components/schemas/Strings", description: The databases that stop committing in their zone. }
        promoted: { $ref: "#/components/schemas/Strings", description: The replicas that become masters. }
        undrained: { $ref: "#/components/schemas/Strings", description: The servers whose drain ends. }
        resumed: { $ref: "#/components/schemas/Strings", description: The offline copies that return to service. }
        has_backup: { type: boolean }
    Strings: { type: array, items: { type: string } }
    OptionalString: { type: [string, "null"] }
    Timeout: { type: [integer, "null"], minimum: 0, maximum: 18446744073709551615 }
    Name: { type: string, pattern: "^[A-Za-z0-9_-]{1,64}$" }
    OptionalName: { anyOf: [$ref: "#/components/schemas/Name", type: "null"] }
    NameOrOthers: { type: string, pattern: "^([A-Za-z0-9_-]{1,64}|[*])$" }
    UserName: { type: string, pattern: "^[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}$" }
    Pattern: { type: string, pattern: "^([A-Za-z0-9_-]{1,64}[*]?|[*])$" }
    Password: { type: string, minLength: 8, maxLength: 1024, description: The limits count bytes of UTF-8. }
    BackupIdentity: { type: [string, "null"], description: The private key of an encrypted backup. The node neither stores nor logs it. }
    ClusterId: { type: string, pattern: "^[0-9a-fA-F]{32}$" }
    Quorum: { anyOf: [{ type: integer, minimum: 1, maximum: 64 }, enum: [majority, all]] }
    Settings:
      type: object
      description: See docs/reference/configuration.md. A response has every key. In a request, each key replaces the whole of its value.
      additionalProperties: false
      properties:
        writeQuorum: { $ref: "#/components/schemas/Quorum" }
        waitForWriteQuorum: { type: boolean }
        readQuorum: { $ref: "#/components/schemas/Quorum" }
        readYourWrites: { type: boolean }
        concurrentTransactions: { type: boolean }
        maxSize: { type: [integer, "null"], minimum: 0, maximum: 4294967295, description: In megabytes. }
        statementTimeout: { type: [number, "null"], minimum: 0, maximum: 4294967.295, multipleOf: 0.001, description: In seconds. }
        changeFeed:
          type: [boolean, object, "null"]
          additionalProperties: false
          properties:
            tables: { type: array, maxItems: 256, items: { type: string, maxLength: 256 } }
            maxAge: { type: integer, minimum: 1, maximum: 4294967295, description: In seconds. }
            maxSize: { type: integer, minimum: 1, maximum: 4294967295, description: In megabytes. }
        copies: { type: [integer, "null"], minimum: 1, maximum: 64 }
        zone: { type: [string, "null"], pattern: "^[A-Za-z0-9_-]{0,64}$" }
        commitInZone: { type: boolean }
        zones:
          type: object
          propertyNames: { $ref: "#/components/schemas/Name" }
          additionalProperties:
            type: object
            additionalProperties: false
            required: [servers]
            properties: { servers: { type: array, minItems: 1, uniqueItems: true, items: { $ref: "#/components/schemas/Name" } } }
        autoSync: { type: boolean }
        roles: { type: object, propertyNames: { $ref: "#/components/schemas/NameOrOthers" }, additionalProperties: { enum: [master, replica] } }
        shards:
          type: object
          propertyNames: { $ref: "#/components/schemas/NameOrOthers" }
          additionalProperties:
            type: object
            additionalProperties: false
            properties:
              servers: { type: array, uniqueItems: true, items: { $ref: "#/components/schemas/NameOrOthers" } }
              owner: { type: [string, "null"], pattern: "^[A-Za-z0-9_-]{0,64}$" }
              writeQuorum: { $ref: "#/components/schemas/Quorum" }
              readQuorum: { $ref: "#/components/schemas/Quorum" }
              readYourWrites: { type: boolean }
    ClusterVersion: { type: integer, minimum: 0, maximum: 255 }
    Upgrade:
      type: object
      required: [cluster_version, pending, remaining, servers]
      properties:
        cluster_version: { $ref: "#/components/schemas/ClusterVersion" }
        pending: { type: [integer, "null"], description: A later version that some server supports. }
        remaining: { type: array, items: { type: string }, description: The servers that do not support it. }
        servers:
          type: array
          items:
            type: object
            properties:
              name: { type: string }
              away: { type: boolean, description: "Whether the cluster has recorded it as down, or the answering node cannot reach it." }
              release: { type: [string, "null"], description: What it was last known to run. }
              versions:
                type: [object, "null"]
                properties:
                  oldest: { $ref: "#/components/schemas/ClusterVersion" }
                  newest: { $ref: "#/components/schemas/ClusterVersion" }
    Origins:
      type: object
      additionalProperties: false
      required: [origins]
      properties:
        origins:
          type: array
          description: At most 32.
          items: { type: string, maxLength: 256, pattern: '^(\*|[a-z0-9+.-]+://[a-z0-9._:\[\]-]+)$' }
    TieBreakers:
      type: object
      additionalProperties: false
      required: [servers]
      properties:
        servers: { type: array, items: { $ref: "#/components/schemas/Name" }, description: "Masters, best first. Empty for an automatic choice." }
    Recipients:
      type: object
      additionalProperties: false
      required: [recipients]
      properties:
        recipients: { type: array, maxItems: 16, items: { type: string }, description: Public keys of age. Empty for no encryption. }
    Restoration:
      type: object
      additionalProperties: false
      required: [source]
      properties:
        source: { $ref: "#/components/schemas/ClusterId", description: The cluster that wrote the backup. }
        at_micros: { type: [integer, "null"], minimum: 0, maximum: 18446744073709551615, description: "The time that is restored, in Unix microseconds." }
    NewToken:
      type: object
      required: [token, name, version, pending, warnings]
      properties:
        token: { type: string, description: It cannot be retrieved again. }
        name: { type: string }
        version: { type: integer }
        pending: { $ref: "#/components/schemas/Strings" }
        warnings: { $ref: "#/components/schemas/Strings" }
    Identity:
      type: object
      required: [user, role, anonymous, administers_databases]
      properties:
        user: { type: string }
        role: { enum: [monitor, reader, writer, admin, null], description: The role on the whole cluster. }
        anonymous: { type: boolean, description: A local client of a cluster without users. }
        administers_databases: { type: boolean, description: Whether it is the admin of any database or prefix. }
    Load: { type: object, properties: { requests: { type: integer }, errors: { type: integer }, time_us: { type: integer } } }
    Processes:
      type: object
      required: [unix_seconds, sample_seconds, servers, unanswered]
      properties:
        unix_seconds: { type: integer, description: This node's time. }
        sample_seconds: { type: integer }
        unanswered: { $ref: "#/components/schemas/Strings" }
        servers:
          type: array
          items:
            type: object
            properties:
              name: { type: string }
              software: { $ref: "#/components/schemas/OptionalString" }
              certificate_expires: { type: [integer, "null"], description: Unix seconds. }
              backup_location: { $ref: "#/components/schemas/OptionalString" }
              disk: { type: [object, "null"], properties: { free_bytes: { type: integer }, total_bytes: { type: integer } } }
              samples:
                type: array
                description: The latest intervals in which its clients sent requests.
                items:
                  type: object
                  properties:
                    unix_seconds: { type: integer }
                    reads: { $ref: "#/components/schemas/Load" }
                    writes: { $ref: "#/components/schemas/Load" }
    Usage:
      type: object
      required: [shards, statements, unanswered]
      properties:
        unanswered: { $ref: "#/components/schemas/Strings", description: Servers whose requests are missing. }
        shards:
          type: array
          description: The one that has taken most time first.
          items:
            type: object
            properties:
              database: { type: string }
              shard: { type: string }
              used_bytes: { type: [integer, "null"], description: What counts against the quota; null if no copy answered in time. }
              quota_bytes: { type: [integer, "null"] }
              requests: { type: integer }
              errors: { type: integer }
              time_us: { type: integer, description: The sum of the latencies. }
        statements:
          type: array
          description: At most 32, the costliest first.
          items:
            type: object
            properties:
              sql: { type: string, description: The first 300 bytes without literals. }
              requests: { type: integer }
              errors: { type: integer }
              time_us: { type: integer }
    Role: { enum: [monitor, reader, writer, admin] }
    Grants:
      type: object
      description: Roles by database name or by a prefix followed by `*`. `*` alone is the whole cluster.
      propertyNames: { $ref: "#/components/schemas/Pattern" }
      additionalProperties: { $ref: "#/components/schemas/Role" }
    Value:
      anyOf:
        - type: ["null", number, string, boolean]
        - { type: object, description: A BLOB., required: [base64], properties: { base64: { type: string } } }
    Args:
      anyOf:
        - type: "null"
        - { type: array, items: { $ref: "#/components/schemas/Value" } }
        - { type: object, additionalProperties: { $ref: "#/components/schemas/Value" } }
    SqlRequest:
      type: object
      description: Either `sql` or `statements`.
      additionalProperties: false
      properties:
        sql: { type: [string, "null"] }
        args: { $ref: "#/components/schemas/Args" }
        statements:
          type: array
          items:
            type: object
            additionalProperties: false
            required: [sql]
            properties: { sql: { type: string }, args: { $ref: "#/components/schemas/Args" } }
        timeout_ms: { $ref: "#/components/schemas/Timeout" }
        consistency:
          enum: [local, linearizable, null]
          description: For `/query`. Without it, the node waits up to 1 s for the writes that the owner has acknowledged.
        token: { type: [string, "null"], description: "For `/query`: read at least the state of an earlier response." }
        feed: { type: boolean, description: Report the place in the change feed. }
        once:
          type: [object, "null"]
          description: "For `/execute`: apply the request at most once."
          additionalProperties: false
          required: [session, sequence]
          properties:
            session: { type: string }
            sequence: { type: integer, minimum: 1 }
            acknowledged: { type: integer, description: Responses up to this sequence number may be discarded. }
    Readiness:
      type: object
      required: [ready]
      properties: { ready: { type: boolean }, reason: { type: string } }
    PlannedChanges:
      type: object
      required: [settings, shards]
      properties:
        settings: { $ref: "#/components/schemas/Strings" }
        shards: { $ref: "#/components/schemas/Strings" }
    Server:
      type: object
      required: [id, name, role, registration, status, address]
      properties:
        id: { type: string }
        name: { type: string }
        role: { enum: [master, replica] }
        registration: { enum: [static, dynamic] }
        status: { enum: [ONLINE, AWAY, UNREACHABLE] }
        address: { type: string }
        client: { $ref: "#/components/schemas/OptionalString" }
        http: { $ref: "#/components/schemas/OptionalString" }
        certificate_name: { type: string, description: In the layout only. A DNS name in its TLS certificate. }
        data_centers: { $ref: "#/components/schemas/Strings", description: In the layout only. }
        voter: { type: boolean, description: This and the following are in the status only. }
        coordinator: { type: boolean }
        tie_breaker: { type: boolean }
        answering: { type: boolean }
        heard_ms: { type: [integer, "null"] }
        zone: { $ref: "#/components/schemas/OptionalString" }
        copies: { type: integer, description: The number of copies that are placed on it. }
        arriving: { type: integer, description: How many of them the cluster is moving or rebuilding there. }
        draining: { type: [integer, "null"], description: "If it is being drained, the number of copies that have yet to move." }
    Copy:
      type: object
      required: [database, shard, server, status, lsn, state]
      properties:
        database: { type: string }
        shard: { type: string }
        server: { type: string }
        status: { type: string }
        lsn: { type: integer }
        state: { enum: [whole, opening, lacking, receiving] }
        lacks: { type: string }
        progress: { type: object, description: "Of a full sync: `donor`, and `done` and `total` in bytes." }
        generation: { type: integer }
        order: { description: The state of a requested full sync. }
    Database:
      type: object
      required: [name, id, shards]
      properties:
        name: { type: string }
        id: { type: string }
        awaited_from: { type: string }
        loading: { type: boolean, description: "It is being imported, and accepts no requests yet." }
        role: { enum: [monitor, reader, writer, admin, null], description: The caller's role on it. }
        settings: { $ref: "#/components/schemas/Settings" }
        shards:
          type: object
          additionalProperties:
            type: object
            properties:
              owner: { $ref: "#/components/schemas/OptionalString" }
              static_owner: { type: string }
              caretaker: { type: string }
              copies: { type: object, additionalProperties: { type: string } }
              awaited: { $ref: "#/components/schemas/Strings" }
    Comparison:
      type: object
      required: [shard, equal, copies]
      properties:
        shard: { type: string }
        equal: { type: boolean }
        copies:
          type: object
          additionalProperties:
            type: object
            properties:
              role: { type: string }
              status: { type: string }
              lsn: { type: [integer, "null"] }
              hash: { $ref: "#/components/schemas/OptionalString" }
              verdict: { type: string }
              agrees_with: { type: array, items: { type: string }, description: The other servers with the same content. }
              outvoted: { type: boolean, description: The copy is being archived and replaced. }
              disputed: { type: boolean, description: The copy is out of use because no majority decides. }
    User:
      type: object
      required: [user, role, grants, password, tokens]
      properties:
        user: { type: string }
        role: { enum: [monitor, reader, writer, admin, null], description: The role on the whole cluster. }
        grants: { $ref: "#/components/schemas/Grants" }
        password: { type: boolean }
        tokens:
          type: array
          items:
            type: object
            properties:
              name: { type: string }
              created: { type: integer, description: Unix seconds. }
              expires: { type: integer, description: Unix seconds. }
              expired: { type: boolean }
              limit: { $ref: "#/components/schemas/Grants" }
    Layout:
      type: object
      required: [cluster, version, servers, databases, shards]
      properties:
        cluster: { type: string }
        group: { type: string }
        version: { type: integer }
        coordinator: { $ref: "#/components/schemas/OptionalString" }
        term: { type: integer }
        servers: { type: array, items: { $ref: "#/components/schemas/Server" } }
        databases: { $ref: "#/components/schemas/Strings" }
        copies: { type: array, description: The incomplete copies., items: { $ref: "#/components/schemas/Copy" } }
        shards:
          type: array
          items:
            type: object
            properties:
              database: { type: string }
              shard: { type: string }
              owner: { $ref: "#/components/schemas/OptionalString" }
              term: { type: integer }
              copies: { type: array, items: { type: object, properties: { server: { type: string }, status: { type: string } } } }
    Status:
      type: object
      description: Further fields hold diagnostics for `quorate status`.
      required: [node, name, state, servers, databases, quorum]
      additionalProperties: true
      properties:
        node: { type: string }
        name: { type: string }
        software: { type: string }
        state: { enum: [discovering, founding, joining, returning, member, leaving, left] }
        group: { type: string }
        cluster: { $ref: "#/components/schemas/OptionalString" }
        version: { type: integer }
        coordinator: { $ref: "#/components/schemas/OptionalString" }
        servers: { type: array, items: { $ref: "#/components/schemas/Server" } }
        databases: { $ref: "#/components/schemas/Strings" }
        quorum:
          type: object
          properties:
            voters: { type: integer }
            needed: { type: integer }
            tie_breaker_counts: { type: boolean }
            joint: { type: boolean }
        preferred_tie_breakers: { $ref: "#/components/schemas/Strings" }
        restoring: { type: boolean, description: Whether `quorate restore-cluster` has yet to finish. }
        backup_recipients: { $ref: "#/components/schemas/Strings" }
        conditions: { type: array, description: "Everything that is wrong, most urgent first.", items: { $ref: "#/components/schemas/Condition" } }
        no_quorum: { type: [object, "null"], description: "Set while the quorum is lost; `missing` names the voters." }
        split_with: { $ref: "#/components/schemas/Strings" }
        damaged: { type: boolean }
        copies: { type: array, description: The incomplete copies., items: { $ref: "#/components/schemas/Copy" } }
        warnings: { $ref: "#/components/schemas/Strings" }
        backup: { type: [object, "null"], description: "The lag and errors of continuous backup, by shard." }
        shards: { type: array, items: { type: object } }
        latency: { type: array, items: { type: object } }
        messages: { type: array, items: { type: object } }
    Condition:
      type: object
      required: [code, title, severity, blocks, message, next_step]
      properties:
        code: { type: string, description: Stable; see docs/reference/conditions.md. New codes may be added. }
        title: { type: string, description: The heading in `quorate status`. }
        severity: { enum: [critical, warning, info] }
        server: { $ref: "#/components/schemas/OptionalString" }
        database: { $ref: "#/components/schemas/OptionalString" }
        shard: { $ref: "#/components/schemas/OptionalString" }
        blocks: { type: array, items: { enum: [inserts, writes, linearizable_reads, reads, readiness] } }
        message: { type: string }
        next_step: { type: string, description: Commands are in backticks. }
        run_on: { type: [string, "null"], description: The server whose data directory `--data DIR` stands for in the next step. }
    Overview:
      type: object
      required: [user, role, status, summary, problems, shards, timeline]
      properties:
        user: { type: string }
        role: { enum: [monitor, reader, writer, admin, null] }
        status: { $ref: "#/components/schemas/Status" }
        summary:
          type: object
          description: The first line of `quorate status`.
          properties: { health: { enum: [ok, wait, warning, critical] }, text: { type: string } }
        problems: { $ref: "#/components/schemas/Strings" }
        shards:
          type: array
          items:
            type: object
            properties:
              database: { type: string }
              shard: { type: string }
              survives: { type: [integer, "null"], description: Further failures before writes stop; null if they have. }
              bytes: { type: [integer, "null"], description: The size of this node's copy. }
              lsn: { type: integer }
              lag: { type: object, description: "Entries behind `lsn`, by server.", additionalProperties: { type: integer } }
        timeline:
          type: array
          items: { type: object, properties: { unix_ms: { type: integer }, text: { type: string } } }
