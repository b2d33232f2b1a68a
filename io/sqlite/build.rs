//! Compiles the SQLite amalgamation that ships with `libsqlite3-sys`.

use std::path::PathBuf;

/// SQLite's compile-time options, which <https://www.sqlite.org/compile.html> describes.
const OPTIONS: &[&str] = &[
    // Replication captures row changes through this hook.
    "SQLITE_ENABLE_PREUPDATE_HOOK",
    // The engine accounts for memory per thread and does not need the process-wide lock.
    "SQLITE_DEFAULT_MEMSTATUS=0",
    // A table can have 2,000 columns, and the engine selects them together with the rowid.
    "SQLITE_MAX_COLUMN=2001",
    // Enabled in the sqlite3 shell, so restored schemas may depend on them.
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    "SQLITE_ENABLE_PERCENTILE",
    "SQLITE_ENABLE_GEOPOLY",
    // The rest matches the bundled build of `libsqlite3-sys`.
    "SQLITE_CORE",
    "SQLITE_DEFAULT_FOREIGN_KEYS=1",
    "SQLITE_ENABLE_API_ARMOR",
    "SQLITE_ENABLE_COLUMN_METADATA",
    "SQLITE_ENABLE_DBSTAT_VTAB",
    "SQLITE_ENABLE_FTS3",
    "SQLITE_ENABLE_FTS3_PARENTHESIS",
    "SQLITE_ENABLE_FTS5",
    "SQLITE_ENABLE_RTREE",
    "SQLITE_ENABLE_STAT4",
    "SQLITE_SOUNDEX",
    "SQLITE_THREADSAFE=1",
    "SQLITE_USE_URI",
    "HAVE_ISNAN",
    "HAVE_LOCALTIME_R",
    "HAVE_USLEEP=1",
];

/// Precedes an assignment to `rc` that an attempt must not reach.
const UNLESS_CUT_SHORT: &str = "if( quorateDbCutsShort(db) ) rc = SQLITE_INTERRUPT; else ";

/// Changes to the source: a text that occurs exactly once, and the code to insert before it. Each
/// adds something that SQLite has no option for. None affects the file format. The tests are in
/// `io/src/sqlite/tests`.
const PATCHES: &[(&str, &str)] = &[
    // The transfer optimization copies raw records. For a row older than one of its columns, the
    // preupdate hook would then report NULL instead of the column's default. `SQLITE_OMIT_XFER_OPT`
    // would also remove it from VACUUM, which needs it to preserve rowids and generated values.
    // Test: `rows_that_predate_a_column_are_copied_with_its_default`.
    ("&& xferOptimization(pParse, pTab,", "&& (db->mDbFlags & DBFLAG_Vacuum)!=0 "),
    // With the `automerge` setting, FTS3 and FTS4 merge segments during COMMIT, after the effects
    // of the transaction have been taken. The setting is stored, but never acted on.
    // Test: `automerge_never_writes_during_commit`.
    ("&& p->nAutoincrmerge && p->nAutoincrmerge!=0xff", "&& 0 "),
    // In aggregate mode, dbstat reads a whole table without checking for an interrupt.
    // Test: `dbstat_is_interrupted_within_a_table`.
    (
        "if( pCsr->isAgg ) goto statNextRestart;",
        "if( sqlite3_is_interrupted(pTab->db) ) return SQLITE_INTERRUPT; ",
    ),
    // The authorizer must hear of every table that a query reads, whichever of its columns are used.
    // Test: `authorizer_is_asked_about_every_table_of_a_query`.
    (
        "if( pItem->colUsed==0 && pItem->zName!=0 ){",
        "if( pItem->colUsed && pItem->zName ){
           QuorateApplication *pApp = quorateApp;
           quorateApp = 0; /* An application's authorizer gets only SQLite's calls. */
           sqlite3AuthCheck(pParse, SQLITE_READ, pItem->zName, \"\", 0);
           quorateApp = pApp;
         }",
    ),
    // The C library chooses its math functions by the processor, and their last bits differ. The
    // definitions also reach FTS5's `bm25`. `sqrt`, `fmod` and rounding have only one valid result.
    // Test: `math_functions_give_the_same_bits_on_every_platform`.
    ("static double xCeil(double x){", include_str!("src/math.h")),
    // A connection can assign STORED columns: they are ordinary ones while it compiles an INSERT or
    // an UPDATE. Statements that edit the schema still see their expressions.
    // Test: `followers_take_stored_values_from_the_owner`.
    (
        "static int exprColumnFlagUnion(Walker *pWalker, Expr *pExpr){",
        "enum { QUORATE_WAS_STORED = 0x8000 };
         static void quorateRestoreStored(sqlite3 *db, void *p){
           Table *pTab = p;
           int i;
           pTab->tabFlags |= TF_HasStored;
           for(i=0; i<pTab->nCol; i++){
             u16 *pFlags = &pTab->aCol[i].colFlags;
             if( *pFlags & QUORATE_WAS_STORED ) *pFlags ^= QUORATE_WAS_STORED|COLFLAG_STORED;
           }
           sqlite3DeleteTable(db, pTab);
         }
         static void quorateAssignStored(Parse *pParse, Table *pTab){
           int i;
           if( (pTab->tabFlags & TF_HasStored)==0 ) return;
           if( sqlite3_get_clientdata(pParse->db, \"quorate.stored\")==0 ) return;
           pTab->tabFlags &= ~TF_HasStored;
           for(i=0; i<pTab->nCol; i++){
             u16 *pFlags = &pTab->aCol[i].colFlags;
             if( *pFlags & COLFLAG_STORED ) *pFlags ^= QUORATE_WAS_STORED|COLFLAG_STORED;
           }
           pTab->nTabRef++;
           sqlite3ParserAddCleanup(pParse, quorateRestoreStored, pTab);
         }
        ",
    ),
    ("bIdListInOrder = (pTab->tabFlags & (TF_OOOHidden|", "quorateAssignStored(pParse, pTab); "),
    ("chngRowid = chngPk = 0;", "quorateAssignStored(pParse, pTab); "),
    // Generated columns use the built-in `like`, which a client's `case_sensitive_like` replaces.
    // Test: `case_sensitive_like_does_not_reach_stored_values_or_indexes`.
    (
        "#ifdef SQLITE_ENABLE_UNKNOWN_SQL_FUNCTION\n      if( pDef==0 && pParse->explain ){\n        \
         pDef = sqlite3FindFunction(db, \"unknown\", nFarg,",
        "if( (pExpr->op2 & NC_GenCol)!=0 && sqlite3StrICmp(zId, \"like\")==0 ){
           u32 savedFlags = db->mDbFlags;
           db->mDbFlags |= DBFLAG_PreferBuiltin;
           pDef = sqlite3FindFunction(db, zId, nFarg, enc, 0);
           db->mDbFlags = savedFlags;
         }
        ",
    ),
    // Our callbacks are never refused memory: see `memory.rs` in `quorate-io`. A `zeroblob` takes
    // none until it is read, so expand it beforehand, where the budget can refuse it. A statement
    // that has already been refused memory does not enter the preupdate hook.
    // Test: `zeroblob_is_refused_before_a_callback_reads_it`.
    (
        "sqlite3VdbePreUpdateHook(p,pC,SQLITE_INSERT,",
        "if( db->mallocFailed || ExpandBlob(pData) ) goto no_mem; ",
    ),
    (
        "sqlite3VdbePreUpdateHook(p, pC,\n        (opflags & OPFLAG_ISUPDATE)",
        "int iNew = (opflags & OPFLAG_ISUPDATE) ? pTab->nNVCol : 0;
         for(; iNew>0; iNew--) if( ExpandBlob(&aMem[pOp->p3+iNew]) ) goto no_mem;
         if( db->mallocFailed ) goto no_mem;
        ",
    ),
    (
        "MemSetTypeFlag(pOut, MEM_Null);\n  assert( pCtx->isError==0 );\n  (*pCtx->pFunc->xSFunc)",
        "if( (pCtx->pFunc->funcFlags & SQLITE_FUNC_BUILTIN)==0 ){
           for(i=0; i<pCtx->argc; i++) if( ExpandBlob(pCtx->argv[i]) ) goto no_mem;
         }
        ",
    ),
    // The function of a vector index gets the declared type of its column as one more option.
    // Test: `vector_must_fit_the_type_of_its_indexed_column`.
    (
        "pIndex->aiColumn[i] = XN_EXPR;",
        "if( pCExpr->op==TK_FUNCTION && pCExpr->x.pList
          && sqlite3StrICmp(pCExpr->u.zToken, \"libsql_vector_idx\")==0 ){
           Expr *pVector = pCExpr->x.pList->a[0].pExpr;
           if( pVector->op==TK_COLUMN && pVector->iColumn>=0 ){
             char *zOption = sqlite3MPrintf(
               db, \"column_type=%s\", sqlite3ColumnType(&pTab->aCol[pVector->iColumn], \"\"));
             Expr *pOption = zOption ? sqlite3Expr(db, TK_STRING, zOption) : 0;
             sqlite3DbFree(db, zOption);
             if( pOption ) pCExpr->x.pList = sqlite3ExprListAppend(pParse, pCExpr->x.pList, pOption);
             if( db->mallocFailed ) goto exit_create_index;
           }
         }
        ",
    ),
    // An error in reading the statistics is ignored when the schema is loaded. If it has rolled back the
    // open transaction, the following statements would each run in a transaction of their own.
    // Test: `failed_read_of_the_statistics_does_not_end_a_transaction_silently`.
    (
        "sqlite3AnalysisLoad(db, iDb);",
        "u8 wasAutoCommit = db->autoCommit;
         int rcStatistics = sqlite3AnalysisLoad(db, iDb);
         if( db->autoCommit!=wasAutoCommit ) rc = rcStatistics ? rcStatistics : SQLITE_IOERR;
         if( 0 ) ",
    ),
    // COMMIT also fails if the count of deferred violations is negative, which the status omits. The
    // transaction would be in the log by then.
    // Test: `negative_count_of_violations_fails_the_transaction_and_not_the_copy`.
    ("db->nDeferredImmCons>0 || db->nDeferredCons>0;", "db->nDeferredImmCons<0 || db->nDeferredCons<0 || "),
    // A statement that fails with the conflict resolution FAIL keeps its earlier changes, and their
    // captured effects must be kept with them. A further status says whether the last failure was
    // one.
    // Test: `failed_statement_keeps_exactly_the_changes_that_sqlite_keeps`.
    ("u8 suppressErr;", "u8 quorateKeptChanges; "),
    (
        "/* If this was an INSERT, UPDATE or DELETE and no statement transaction",
        "if( p->rc ){
           db->quorateKeptChanges = (p->rc&0xff)==SQLITE_CONSTRAINT
             && eStatementOp==SAVEPOINT_RELEASE && !db->autoCommit;
         }",
    ),
    (
        "case SQLITE_DBSTATUS_DEFERRED_FKS: {",
        "case 0x51550301: {
           *pHighwtr = 0;
           *pCurrent = db->quorateKeptChanges;
           if( resetFlag ) db->quorateKeptChanges = 0;
           break;
         }",
    ),
    // A value that is too big fails only its statement, which the engine's savepoint then undoes. SQLite
    // would roll back the whole transaction if the statement had no journal of its own.
    // Test: `value_that_is_too_big_leaves_its_transaction_open`.
    ("if( isSpecialError ){", "if( mrc==SQLITE_TOOBIG ){ isSpecialError = 0; p->errorAction = OE_Abort; }"),
    // Read-only connections load triggers too, because they compile writes in order to describe them. The
    // other two changes remove the assertions that they do not.
    // Test: `readers_know_the_triggers`.
    ("sqlite3BtreeIsReadonly(db->aDb[iDb].pBt)?\"WHERE type<>'trigger'\"", "0 && "),
    ("|| sqlite3_stricmp(argv[0],\"trigger\")!=0", "|| 1 "),
    ("|| sqliteHashCount(&pDb->pSchema->trigHash)==0", "|| 1 "),
    // In a full cache, a scan reuses the page that it has just left instead of the oldest one. That is
    // still in the processor's cache, and the other pages stay. Measured by `bench vectors`.
    ("unsigned int nRecyclable;", "unsigned int iLastMiss, nScanned; "),
    (
        "pPage = pGroup->lru.pLruPrev;\n    assert( PAGE_IS_UNPINNED(pPage) );",
        "pCache->nScanned = iKey-pCache->iLastMiss<=2 ? pCache->nScanned+1 : 0;
         pCache->iLastMiss = iKey;
         pPage = pGroup->lru.pLruNext;
         if( pCache->nScanned<16 || iKey-pPage->iKey>2 ) ",
    ),
    // The compiler stops before it overflows the stack: see `ffi/stack.rs` in `quorate-io`.
    // Test: `nesting_of_any_kind_gets_its_result_or_an_error`.
    // It also stops at an interrupt, because views can take minutes to expand.
    // Test: `expansion_of_views_ends_at_the_time_limit`.
    (
        "SQLITE_PRIVATE SQLITE_NOINLINE int sqlite3WalkExprNN(Walker *pWalker, Expr *pExpr){",
        "static int (*quorateIsStackUsedUp)(void);
         void quorate_check_stack_with(int (*xCheck)(void)){ quorateIsStackUsedUp = xCheck; }
         static int quorateIsTooDeep(Parse *pParse){
           if( AtomicLoad(&pParse->db->u1.isInterrupted) ){
             sqlite3ProgressCheck(pParse);
             return 1;
           }
           if( quorateIsStackUsedUp==0 || !quorateIsStackUsedUp() ) return 0;
           sqlite3ErrorMsg(pParse, \"the statement is nested too deeply, counting the views, \"
                                   \"triggers and generated columns that it uses\");
           return 1;
         }
        ",
    ),
    ("p->selFlags |= SF_Expanded;\n  if( db->mallocFailed ", "if( quorateIsTooDeep(pParse) ) return WRC_Abort; "),
    ("if( p==0 || pParse->nErr ){\n    return 1;\n  }\n  assert( db->mallocFailed==0 );", "quorateIsTooDeep(pParse); "),
    ("expr_code_doover:\n", "if( quorateIsTooDeep(pParse) ) return target; "),
    ("if( NEVER(pExpr==0) ) return;  /* No way this can happen */", "if( quorateIsTooDeep(pParse) ) return; "),
    ("if( pExpr==0 )    return;\n  assert( !ExprHasVVAProperty(pExpr,EP_Immutable) );", "if( quorateIsTooDeep(pParse) ) return; "),
    // The walker loops over right operands. It could thus expand views into a tree that is too deep to be
    // freed, without ever being deep itself.
    (
        "pExpr = pExpr->pRight;\n        continue;\n      }else if( ExprUseXSelect(pExpr) ){",
        "if( sqlite3WalkExprNN(pWalker, pExpr->pRight) ) return WRC_Abort; break; ",
    ),
    // `table_list` compiles every view to count its columns. Only clients need that, and a view that is too
    // deep or too large would otherwise fail the engine's own statements on every copy.
    // Test: `view_that_is_too_deep_fails_only_its_own_queries`.
    (
        "if( pTab->nCol==0 ){\n            char *zSql = sqlite3MPrintf(db, \"SELECT*FROM",
        "if( IsView(pTab) && pTab->nCol==0 && (db->xAuth==0
          || db->xAuth(db->pAuthArg, SQLITE_PRAGMA, \"quorate.view_columns\", 0, 0, 0)) ) continue;
        ",
    ),
    // `database_list`, as a pragma or as a table, would tell clients the server's paths.
    // Test: `database_list_names_no_file`.
    ("sqlite3BtreeGetFilename(db->aDb[i].pBt));", "1 ? \"\" : "),
    // Page checksums: see `checksum_vfs.rs` in `quorate-io`. This announces an event to the VFS of a
    // database file. Other VFSs do not know the opcodes, and nothing changes for them.
    // Test: `plain_sqlite_reads_checkpoints_and_edits_a_copy`.
    (
        "SQLITE_PRIVATE int sqlite3OsRead(sqlite3_file *id, void *pBuf, int amt, i64 offset){",
        "enum { QUORATE_SEAL = 0x51550001, QUORATE_VERIFY, QUORATE_CHECKPOINT, QUORATE_READ_PAGE,
                QUORATE_NEW_ROWID, QUORATE_MAKE_PRIVATE, QUORATE_RANDOM_ROWID, QUORATE_ROW_READ };
         static int quorateEvent(
           sqlite3_file *pDb, int op, const char *zFile, void *pData, u32 szPage, u32 iPage,
           u32 iFrame
         ){
           struct { const char *zFile; void *pData; u32 szPage; u32 iPage; u32 iFrame; } event =
             { zFile, pData, szPage, iPage, iFrame };
           int rc = sqlite3OsFileControl(pDb, op, &event);
           return rc==SQLITE_NOTFOUND ? SQLITE_OK : rc;
         }
         enum { QUORATE_VERIFY_VERSION = 0x51550101, QUORATE_FRAME, QUORATE_COMMIT,
                QUORATE_BACKFILLED, QUORATE_RESTART };
        ",
    ),
    // Seal pages for the WAL before the checksums of their frames are computed.
    // Test: `spilled_and_rolled_back_pages_are_sealed_and_survive_recovery`.
    (
        "rc = sqlite3WalFrames(pPager->pWal,",
        "for(p=pList; p; p=p->pDirty){
           rc = quorateEvent(pPager->fd, QUORATE_SEAL, pPager->zWal, p->pData, pPager->pageSize,
                             p->pgno, 0);
           if( rc ) return rc;
         }",
    ),
    // Seal pages that are written without a WAL.
    // Test: `external_file_is_converted_with_its_rowids_and_settings`.
    (
        "rc = sqlite3OsWrite(pPager->fd, pData, pPager->pageSize, offset);",
        "rc = quorateEvent(pPager->fd, QUORATE_SEAL, pPager->zFilename, pData, pPager->pageSize,
                           pgno, 0);
         if( rc==SQLITE_OK ) ",
    ),
    // Write freed pages too, or the file would have holes without a checksum.
    // Test: `every_page_is_sealed_after_random_changes_of_the_layout`.
    ("sqlite3PagerDontWrite(pPage->pDbPage);", "if( 0 ) "),
    // The same for the place from which auto-vacuum moves a page that was never written.
    // Test: `every_page_is_sealed_after_random_changes_of_the_layout`.
    (
        "if( needSyncPgno ){",
        "if( !isCommit && !pPager->tempFile && origPgno>pPager->dbOrigSize ){
           PgHdr *pVacated;
           rc = sqlite3PagerGet(pPager, origPgno, &pVacated, 0);
           if( rc ) return rc;
           sqlite3PcacheMakeDirty(pVacated);
           sqlite3PagerUnrefNotNull(pVacated);
         }",
    ),
    // Verify each page that enters the cache, from either file. A short read is padded with zeros.
    // A page that the open transaction has appended may not be in the database file yet. Before
    // SQLite opens the WAL it reads page 1 without a snapshot, so any version of it will do.
    // Test: `damaged_page_is_a_fault_whatever_sqlite_makes_of_it`.
    (
        "if( pPg->pgno==1 ){\n    if( rc ){",
        "if( (rc==SQLITE_OK || rc==SQLITE_IOERR_SHORT_READ)
          && (iFrame || pPager->eState<PAGER_WRITER_LOCKED || pPg->pgno<=pPager->dbOrigSize) ){
           int rc2 = quorateEvent(pPager->fd, pPager->pWal ? QUORATE_VERIFY_VERSION : QUORATE_VERIFY,
             iFrame ? pPager->zWal : pPager->zFilename, pPg->pData, pPager->pageSize, pPg->pgno,
             iFrame);
           if( rc2 ) rc = rc2;
         }",
    ),
    // Verify each page that a checkpoint copies.
    // Test: `damaged_frame_is_neither_read_nor_checkpointed`.
    (
        "rc = sqlite3OsWrite(pWal->pDbFd, zBuf, szPage, iOffset);",
        "rc = quorateEvent(pWal->pDbFd, QUORATE_VERIFY_VERSION, pWal->zWalName, zBuf, szPage,
                           iDbpage, iFrame);
         if( rc==SQLITE_OK ) ",
    ),
    // A checkpoint has synced the WAL, and is about to change the database file.
    // Test: `wal_that_is_damaged_before_the_checkpointed_frame_is_not_recovered`.
    (
        "sqlite3OsFileControl(pWal->pDbFd, SQLITE_FCNTL_CKPT_START, 0);",
        "quorateEvent(pWal->pDbFd, QUORATE_CHECKPOINT, pWal->zWalName, pWal->hdr.aSalt, szPage,
                      0, mxSafeFrame);",
    ),
    // The checksum table: see `checksum/table.rs` in `quorate-io`. Announce each frame before it is
    // appended, overwritten, or repeated as padding.
    // Test: `old_frame_is_neither_read_nor_checkpointed`.
    (
        "rc = walWriteOneFrame(&w, p, nDbSize, iOffset);",
        "quorateEvent(pWal->pDbFd, QUORATE_FRAME, 0, p->pData, szPage, p->pgno, iFrame);",
    ),
    (
        "rc = sqlite3OsWrite(pWal->pWalFd, pData, szPage, iOff);",
        "quorateEvent(pWal->pDbFd, QUORATE_FRAME, 0, pData, szPage, p->pgno, iWrite);",
    ),
    (
        "rc = walWriteOneFrame(&w, pLast, nTruncate, iOffset);",
        "quorateEvent(pWal->pDbFd, QUORATE_FRAME, 0, pLast->pData, szPage, pLast->pgno,
                      iFrame+nExtra+1);",
    ),
    // A commit reads overwritten frames back, and would give an old page a valid frame checksum.
    // Test: `lost_overwrite_of_a_spilled_frame_fails_the_commit`.
    (
        "walEncodeFrame(pWal, iPgno, nDbSize, &aBuf[WAL_FRAME_HDRSIZE], aFrame);",
        "rc = quorateEvent(pWal->pDbFd, QUORATE_VERIFY_VERSION, pWal->zWalName,
                           &aBuf[WAL_FRAME_HDRSIZE], szPage, iPgno, iRead);
         if( rc ) break;",
    ),
    // A checkpoint has copied its frames, and is about to let readers and the writer rely on that.
    // Test: `old_page_is_a_fault_for_every_reader`.
    (
        "/* If work was actually accomplished... */",
        "if( rc==SQLITE_OK ){
           rc = quorateEvent(pWal->pDbFd, QUORATE_BACKFILLED, 0, 0, 0, 0, mxSafeFrame);
         }",
    ),
    // A commit is about to become visible, or the WAL to be written from its start.
    // Test: `checkpoint_by_another_program_is_not_damage`.
    ("pWal->hdr.iChange++;", "quorateEvent(pWal->pDbFd, QUORATE_COMMIT, 0, 0, 0, 0, iFrame);"),
    (
        "sqlite3Put4byte(&aWalHdr[0], (WAL_MAGIC | SQLITE_BIGENDIAN));",
        "rc = quorateEvent(pWal->pDbFd, QUORATE_RESTART, 0, 0, 0, 0, 0);
         if( rc ) return rc;",
    ),
    // Let a scrub read any page of its transaction. `sqlite_dbpage` would be open to clients too.
    // Test: `damaged_free_page_is_found_by_a_scrub_and_never_copied`.
    (
        "}else if( op==SQLITE_FCNTL_RESERVE_BYTES ){",
        "}else if( op==QUORATE_READ_PAGE ){
           DbPage *pPage = 0;
           rc = sqlite3BtreeTxnState(pBtree)==SQLITE_TXN_NONE ? SQLITE_MISUSE
              : sqlite3PagerGet(pPager, *(Pgno*)pArg, &pPage, 0);
           sqlite3PagerUnref(pPage);",
    ),
    // An integrity check that covers only what a copy stores for itself, and evaluates no
    // expression of the schema: no column constraints, computed index entries or virtual tables.
    // Test: `content_that_every_copy_has_does_not_fail_a_scrub`.
    (
        "int isQuick = (sqlite3Tolower(zLeft[0])=='q');",
        "int onlyStructure = sqlite3_get_clientdata(db, \"quorate.structure\")!=0;",
    ),
    ("if( bStrict ){\n            doTypeCheck =", "if( onlyStructure ) continue; "),
    (
        "if( pPk==pIdx ) continue;",
        "if( onlyStructure && (pIdx->bHasExpr || pIdx->pPartIdxWhere) ) continue; ",
    ),
    ("if( !isQuick && nPartIdx>0 ){", "if( onlyStructure ) nPartIdx = 0; "),
    ("if( pTab->nCol<=0 ){\n          const char *zMod", "if( onlyStructure ) continue; "),
    // Private connections: see `workspace.rs` in `quorate-io`. Their write transactions take no lock
    // and leave the WAL and its index alone, so there is nothing to undo there. Anything that would
    // write a frame fails: a commit, or a spill from a full page cache.
    // Test: `workspace_writes_beside_the_writer_and_no_one_sees_it`.
    // Test: `failed_statements_and_savepoints_repeat`.
    // Test: `refused_spill_needs_the_lock_and_leaves_the_wal_alone`.
    ("u8 truncateOnCommit;", "u8 isPrivate; "),
    (
        "}else if( op==SQLITE_FCNTL_DATA_VERSION ){",
        "}else if( op==QUORATE_MAKE_PRIVATE ){
           rc = pPager->pWal ? SQLITE_OK : SQLITE_MISUSE;
           if( pPager->pWal ) pPager->pWal->isPrivate = 1;",
    ),
    (
        "assert( pWal->writeLock==0 && pWal->iReCksum==0 );",
        "if( pWal->isPrivate ) return SQLITE_OK; ",
    ),
    ("if( ALWAYS(pWal->writeLock) ){", "if( !pWal->isPrivate ) "),
    ("assert( pWal->writeLock );\n  aWalData[0] =", "if( pWal->isPrivate ) return; "),
    (
        "assert( pWal->writeLock );\n  assert( aWalData[3]",
        "if( pWal->isPrivate ) return SQLITE_OK; ",
    ),
    (
        "assert( pList );\n  assert( pWal->writeLock );",
        "if( pWal->isPrivate ) return SQLITE_READONLY; ",
    ),
    // Attempts on a client's thread: see `ffi/brief.rs` in `quorate-io`. The VFS of the database file says
    // whether the thread is in one. If so, whatever makes a statement fail leaves its transaction open.
    // Test: `statement_that_is_cut_short_anywhere_takes_effect_once`.
    (
        "SQLITE_PRIVATE int sqlite3OsWrite(sqlite3_file *id, const void *pBuf, int amt, i64 offset){",
        "enum { QUORATE_CUT_SHORT = 0x51550201 };
         #define quorateCutsShort(pPager) \\
           (sqlite3OsFileControl(sqlite3PagerFile(pPager), QUORATE_CUT_SHORT, 0)==SQLITE_INTERRUPT)
         #define quorateDbCutsShort(db) quorateCutsShort(sqlite3BtreePager((db)->aDb[0].pBt))
        ",
    ),
    (
        "if( isSpecialError ){",
        "if( p->rc && quorateDbCutsShort(db) ){ isSpecialError = 0; p->errorAction = OE_Abort; }",
    ),
    // A limit on the growth of the database, for quotas. Unlike `max_page_count`, it leaves the transaction
    // open, and can be told from a full disk. A further status returns whether the limit was reached, and
    // takes the next one, in pages, in place of the flag that resets a counter. Zero is no limit.
    // Test: `statement_stops_near_the_quota_and_leaves_its_transaction_open`.
    ("u8 suppressErr;", "u8 quorateAtLimit; u32 quoratePagesMax; "),
    (
        "int bNoContent = (0==IfNotOmitAV(pBt->bDoTruncate))",
        "if( pBt->db->quoratePagesMax && pBt->nPage>=pBt->db->quoratePagesMax
          && pBt==pBt->db->aDb[0].pBt->pBt ){
           pBt->db->quorateAtLimit = 1;
           return SQLITE_FULL;
         }",
    ),
    (
        "if( isSpecialError ){",
        "if( mrc==SQLITE_FULL && db->quorateAtLimit ){ isSpecialError = 0; p->errorAction = OE_Abort; }",
    ),
    (
        "case SQLITE_DBSTATUS_DEFERRED_FKS: {",
        "case 0x51550302: {
           *pHighwtr = 0;
           *pCurrent = db->quorateAtLimit;
           db->quorateAtLimit = 0;
           db->quoratePagesMax = (u32)resetFlag;
           break;
         }",
    ),
    // An attempt does not spill its changes to the WAL, load the schema, or enter a virtual table.
    // Test: `attempt_neither_spills_nor_enters_a_virtual_table_nor_loads_the_schema`.
    ("pPager->aStat[PAGER_STAT_SPILL]++;", "if( quorateCutsShort(pPager) ) return SQLITE_IOERR; "),
    (
        "rc = sqlite3InitOne(db, 0, pzErrMsg, 0);",
        "if( quorateDbCutsShort(db) ) return SQLITE_INTERRUPT; ",
    ),
    ("rc = xConstruct(db, pMod->pAux, nArg,", UNLESS_CUT_SHORT),
    ("rc = sqlite3VtabBegin(db, pVTab);", UNLESS_CUT_SHORT),
    ("rc = pModule->xOpen(pVtab, &pVCur);", UNLESS_CUT_SHORT),
    // The preupdate hook cannot tell a generated rowid from an explicit one. This only reports it:
    // see `inputs.rs` in `quorate-io`.
    // Test: `inserts_are_reported_by_their_key_or_by_the_end_of_their_table`.
    (
        "#ifndef SQLITE_OMIT_AUTOINCREMENT\n    if( pOp->p3 ){\n      /* Assert that P3",
        "if( pC->iDb==0 && !pC->isEphemeral && !pC->useRandomRowid ){
           sqlite3OsFileControlHint(
             sqlite3PagerFile(sqlite3BtreePager(db->aDb[0].pBt)), QUORATE_NEW_ROWID, 0);
         }
        ",
    ),
    // A private connection reports the rows that it reads. `EXPLAIN` must give the same result there as
    // in the writer. The branches of an OR are loops of their own, which have the cursors.
    // Test: `rows_that_are_read_are_reported_like_those_that_are_changed`.
    ("static SQLITE_NOINLINE int vdbeColumnFromOverflow(", include_str!("src/reads.h")),
    (
        "VdbeModuleComment((v, \"Begin WHERE-core\"));",
        "for(ii=0; ii<pWInfo->nLevel && !pParse->explain; ii++){
           Wal *pWal = sqlite3BtreePager(db->aDb[0].pBt)->pWal;
           WhereLevel *pRead = &pWInfo->a[ii];
           Table *pTab = pTabList->a[pRead->iFrom].pSTab;
           u32 wsFlags = pRead->pWLoop->wsFlags;
           if( pWal && pWal->isPrivate && IsOrdinaryTable(pTab) && !(pTab->tabFlags & TF_Ephemeral)
            && pTab->pSchema==db->aDb[0].pSchema && !(wsFlags & WHERE_MULTI_OR) ){
             int iCursor = (wsFlags & WHERE_INDEXED) ? pRead->iIdxCur : pRead->iTabCur;
             sqlite3VdbeAddOp4(v, OP_Noop, iCursor, 0, 0, (const char*)pTab, P4_TABLE);
           }
         }
        ",
    ),
    (
        "assert( pOp->opcode==OP_Noop || pOp->opcode==OP_Explain );",
        "if( pOp->opcode==OP_Noop && pOp->p4type==P4_TABLE ){
           rc = quorateReportRow(db, p->apCsr[pOp->p1], pOp->p4.pTab);
           if( rc ) goto abort_due_to_error;
         }
        ",
    ),
    // A table that holds the largest possible rowid gets random ones, which a replay must repeat.
    // Test: `random_rowids_are_repeated`.
    (
        "v &= (MAX_ROWID>>1); v++;",
        "sqlite3OsFileControlHint(
           sqlite3PagerFile(sqlite3BtreePager(db->aDb[0].pBt)), QUORATE_RANDOM_ROWID, &v);
        ",
    ),
    // An application's functions, which belong to the statement that uses them.
    // Test: `function_takes_precedence_for_its_own_client_only`.
    ("SubProgram *pProgram;   /* Linked list of all sub", "FuncDef *pQuorateFunctions; "),
    ("/************** End of vdbeInt.h ", include_str!("src/application.h")),
    (
        "if( pBest && (pBest->xSFunc || createFlag) ){",
        "if( !createFlag ) pBest = quorateFindFunction(db, zName, nArg, pBest); ",
    ),
    (
        "if( p->zSql ) sqlite3DbNNFreeNN(db, p->zSql);",
        "{
           FuncDef *pDef, *pNextDef;
           for(pDef=p->pQuorateFunctions; pDef; pDef=pNextDef){
             pNextDef = pDef->pNext;
             sqlite3DbNNFreeNN(db, pDef);
           }
         }",
    ),
    // Test: `aggregate_gets_each_complete_group`.
    (
        "rc = sqlite3VdbeMemFinalize(pMem, pOp->p4.pFunc);",
        "quorateIsFinalWanted = 1;
         rc = sqlite3VdbeMemFinalize(pMem, pOp->p4.pFunc);
         quorateIsFinalWanted = 0;
         if( 0 ) ",
    ),
    // They cannot enter the schema, and an index of the server's function does not hold their results.
    // Test: `function_never_meets_an_index_a_generated_column_or_a_check`.
    (
        "is_agg = pDef->xFinalize!=0;",
        "if( (pNC->ncFlags & NC_SelfRef) && !quorateIsOwn(pDef) ){
           quorateUses(pParse->db, QUORATE_SCHEMA_FUNCTION, zId);
         }",
    ),
    (
        "if( pA->op==TK_FUNCTION || pA->op==TK_AGG_FUNCTION ){",
        "if( pA->op==TK_FUNCTION && ((pA->op2|pB->op2) & NC_SelfRef)
          && quorateIsReplaced(pA->u.zToken) ) return 2;",
    ),
    (
        "if( pParse->nested ) return;\n  if( pParse->nErr ){",
        "if( quorateIsCompiling(db) && quorateApp->isRefused && !pParse->nested ){
           sqlite3ErrorMsg(pParse, \"refused\");
         }",
    ),
    // Test: `collation_or_module_of_the_application_is_refused_by_name`.
    ("pColl = findCollSeqEntry(db, zName, create);", "quorateUses(db, QUORATE_COLLATION, zName); "),
    (
        "if( sqlite3GetVTable(db, pTab) ){\n    return SQLITE_OK;",
        "quorateUses(db, QUORATE_MODULE, pTab->u.vtab.azArg[0]); ",
    ),
    // A placeholder must not roll the transaction back. In a NOT NULL column it only skips its row, and
    // a function that rejects it returns NULL. Otherwise each row would need a pass of its own.
    // Test: `placeholder_ends_neither_the_transaction_nor_the_pass`.
    (
        "closeAllCursors(p);\n  checkActiveVdbeCnt(db);",
        "if( p->errorAction==OE_Rollback && quorateApp && quorateApp->hasPlaceholders ){
           p->errorAction = OE_Abort;
         }",
    ),
    (
        "sqlite3VdbeAddOp3(v, OP_HaltIfNull, SQLITE_CONSTRAINT_NOTNULL,",
        "if( sqlite3ParseToplevel(pParse)->pVdbe->pQuorateFunctions ){
           sqlite3VdbeAddOp2(v, OP_IsNull, iReg, ignoreDest);
           sqlite3VdbeChangeP5(v, QUORATE_IF_PLACEHOLDERS);
         }",
    ),
    (
        "pIn1 = &aMem[pOp->p1];\n  VdbeBranchTaken( (pIn1->flags & MEM_Null)!=0, 2);",
        "if( pOp->p5==QUORATE_IF_PLACEHOLDERS && !(quorateApp && quorateApp->hasPlaceholders) ) break;",
    ),
    (
        "if( pCtx->isError>0 ){\n      sqlite3VdbeError(p, \"%s\", sqlite3_value_text(pOut));",
        "if( quorateRejectsPlaceholder(pCtx) ) sqlite3VdbeMemSetNull(pOut); else ",
    ),
    // Test: `placeholder_never_drives_a_loop`.
    ("u8 suppressErr;", "u8 quorateHasApp; "),
    (
        "if( AtomicLoad(&db->u1.isInterrupted) ) goto abort_due_to_interrupt;\n#ifndef SQLITE_OMIT_PROGRESS_CALLBACK\n  /* Call",
        "if( db->quorateHasApp && quorateHasLoopedEnough(db) ){
           rc = SQLITE_ERROR;
           goto abort_due_to_error;
         }",
    ),
    // Test: `local_time_is_the_applications`.
    (
        "osLocaltime(&t, &sLocal) ){",
        "(rcApplication = quorateLocaltime(t, &sLocal))>=0 ? rcApplication : ",
    ),
    ("int iYearDiff;\n\n  /* Initialize the contents of sLocal", "int rcApplication; "),
    // Test: `statement_needs_only_the_actions_that_were_authorized`.
    (
        "rc = db->xAuth(db->pAuthArg, SQLITE_READ,",
        "if( quorateIsCompiling(db) ){
           quorateApp->xAction(SQLITE_READ, zTab, zCol, zDb, pParse->zAuthContext);
         }",
    ),
    (
        "rc = db->xAuth(db->pAuthArg,code,",
        "if( quorateIsCompiling(db) ){
           quorateApp->xAction(code, zArg1, zArg2, zArg3, pParse->zAuthContext);
         }",
    ),
];

/// The limits that an application can lower for its own statements.
#[rustfmt::skip]
const LIMITS: [&str; 8] = [
    "LENGTH", "COLUMN", "EXPR_DEPTH", "COMPOUND_SELECT", "VDBE_OP", "FUNCTION_ARG", "LIKE_PATTERN_LENGTH",
    "TRIGGER_DEPTH",
];

/// Replaces each `DB->aLimit[LIMIT]` by `quorateLimit(DB, LIMIT)`.
/// Test: `lowered_limits_hold_for_their_own_client_only`.
fn redirect_limits(source: &mut String) {
    for limit in LIMITS {
        let access = format!("->aLimit[SQLITE_LIMIT_{limit}]");
        let found: Vec<usize> = source.match_indices(&access).map(|(at, _)| at).collect();
        assert!(!found.is_empty(), "this SQLite does not check the limit {limit}");
        for at in found.into_iter().rev() {
            let start = without_operand(&source[..at]).len();
            let call = format!("quorateLimit({}, SQLITE_LIMIT_{limit})", &source[start..at]);
            source.replace_range(start..at + access.len(), &call);
        }
    }
}

/// Removes the chain of fields at the end of `code`. The chain may start with a call, as in `f(p->a)->b`.
fn without_operand(code: &str) -> &str {
    let code = match code.strip_suffix(')').and_then(|call| call.rsplit_once('(')) {
        Some((function, _arguments)) => function,
        None => code,
    };
    let before = code.trim_end_matches(|c: char| c.is_alphanumeric() || c == '_');
    before.strip_suffix("->").map_or(before, without_operand)
}

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let directory = std::env::var_os("DEP_SQLITE3_INCLUDE")
        .expect("the bundled SQLite source is required; unset LIBSQLITE3_SYS_USE_PKG_CONFIG");
    let mut source = std::fs::read_to_string(PathBuf::from(directory).join("sqlite3.c"))?;
    redirect_limits(&mut source);
    for (anchor, insertion) in PATCHES {
        let found: Vec<usize> = source.match_indices(anchor).map(|(at, _)| at).collect();
        let [at] = found[..] else { panic!("this SQLite needs a new patch in place of {anchor}") };
        source.insert_str(at, insertion);
    }
    let output = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    let patched = PathBuf::from(output).join("sqlite3.c");
    std::fs::write(&patched, source)?;
    // For profile guidance. Unlike `CFLAGS`, this does not rebuild the other C libraries.
    println!("cargo::rerun-if-env-changed=QUORATE_SQLITE_CFLAGS");
    let extra_flags = std::env::var("QUORATE_SQLITE_CFLAGS").unwrap_or_default();
    cc::Build::new()
        .file(patched)
        .flags(OPTIONS.iter().map(|option| format!("-D{option}")))
        .flags(cfg!(feature = "debug").then_some("-DSQLITE_DEBUG"))
        .flags(extra_flags.split_whitespace())
        // Compilers for ARM would otherwise fuse multiplications with additions, which rounds
        // differently, and make `char` unsigned.
        .flags(["-ffp-contract=off", "-fsigned-char"])
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("quorate_sqlite");
    Ok(())
}
