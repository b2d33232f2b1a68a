/* Reports the rows that a statement on a private connection reads: see `reads.rs` in `io/sqlite`.
**
** The body of each WHERE loop starts with an OP_Noop per table, with the cursor in P1, whether one row
** at most can match in P3, and the table in P4. Only rows that satisfy the WHERE clause get there. The
** program is otherwise that of any other connection, so it has the same results.
*/

/* A row whose primary key has more columns than this is not reported. */
#define QUORATE_KEY_MAX 16

/* Reads field iField of a record of n bytes. pOut stays NULL if there is none. */
static void quorateRecordField(const u8 *aRecord, u32 n, int iField, Mem *pOut){
  u32 szHdr, type;
  u32 iHdr = getVarint32(aRecord, szHdr);
  u64 iData = szHdr;
  while( iHdr<szHdr && iData<=n ){
    u64 iEnd;
    iHdr += getVarint32(&aRecord[iHdr], type);
    iEnd = iData + sqlite3VdbeSerialTypeLen(type);
    if( iField--==0 && iEnd<=n ){
      sqlite3VdbeSerialGet(&aRecord[iData], type, pOut);
      return;
    }
    iData = iEnd;
  }
}

/* Reports the row of pTab to which pC points, which is a cursor on that table or on an index of it. */
static int quorateReportRow(sqlite3 *db, VdbeCursor *pC, Table *pTab){
  sqlite3_file *pFile = sqlite3PagerFile(sqlite3BtreePager(db->aDb[0].pBt));
  Mem record, aKey[QUORATE_KEY_MAX];
  Mem *apKey[QUORATE_KEY_MAX];
  struct { const char *zTable; Mem **apKey; int nKey; } row = { pTab->zName, apKey, 1 };
  Index *pIdx = 0, *pPk = 0;
  BtCursor *pCursor;
  int i, rc = SQLITE_OK;

  /* A nested statement belongs to a virtual table or to one of our callbacks. */
  if( db->nVdbeExec>1 || pC==0 || pC->eCurType!=CURTYPE_BTREE || pC->nullRow ) return SQLITE_OK;
  pCursor = pC->uc.pCursor;
  if( pC->deferredMoveto || !sqlite3BtreeCursorIsValidNN(pCursor) ) return SQLITE_OK;
  if( !HasRowid(pTab) ){
    /* An automatic index may lack the primary key. */
    if( pC->isEphemeral ) return SQLITE_OK;
    for(pIdx=pTab->pIndex; pIdx && pIdx->tnum!=pC->pgnoRoot; pIdx=pIdx->pNext){}
    pPk = sqlite3PrimaryKeyIndex(pTab);
    if( pIdx==0 || pPk->nKeyCol>QUORATE_KEY_MAX ) return SQLITE_OK;
    row.nKey = pPk->nKeyCol;
  }
  /* Without an argument, the control asks whether another row is wanted. */
  if( sqlite3OsFileControl(pFile, QUORATE_ROW_READ, 0)!=SQLITE_OK ) return SQLITE_OK;

  sqlite3VdbeMemInit(&record, db, 0);
  for(i=0; i<row.nKey; i++){
    apKey[i] = &aKey[i];
    sqlite3VdbeMemInit(&aKey[i], db, MEM_Null);
    aKey[i].enc = ENC(db);
  }
  if( pPk ){
    u32 n = sqlite3BtreePayloadSize(pCursor);
    rc = sqlite3VdbeMemFromBtreeZeroOffset(pCursor, n, &record);
    for(i=0; rc==SQLITE_OK && i<row.nKey; i++){
      int iField = sqlite3TableColumnToIndex(pIdx, pPk->aiColumn[i]);
      quorateRecordField((const u8*)record.z, n, iField, &aKey[i]);
    }
  }else{
    i64 rowid = 0;
    if( pC->isTable ){
      rowid = sqlite3BtreeIntegerKey(pCursor);
    }else{
      rc = sqlite3VdbeIdxRowid(db, pCursor, &rowid);
    }
    sqlite3VdbeMemSetInt64(&aKey[0], rowid);
  }
  if( rc==SQLITE_OK ) sqlite3OsFileControlHint(pFile, QUORATE_ROW_READ, &row);
  for(i=0; i<row.nKey; i++) sqlite3VdbeMemRelease(&aKey[i]);
  sqlite3VdbeMemRelease(&record);
  return db->mallocFailed ? SQLITE_NOMEM_BKPT : rc;
}

