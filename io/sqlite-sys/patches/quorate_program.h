/* Reports how the program of a statement on a private connection uses the database: see
** `ffi/programs.rs` in `io/sqlite`.
**
** The report must never understate what a program can learn. A b-tree that is opened for reading
** therefore counts as searched, whatever is done with it. One that is opened for writing counts as
** searched if any of the opcodes below positions its cursor, so check that list when SQLite adds one.
*/

enum { QUORATE_PROGRAM = 0x51550009 };

/* The uses of a b-tree. */
enum { QUORATE_SEARCHES = 1, QUORATE_FINDS_PARENT = 2, QUORATE_WRITES = 4, QUORATE_REMOVES = 8 };
/* The properties of a program. */
enum { QUORATE_OPAQUE = 1, QUORATE_ONE_ROW = 2, QUORATE_BLIND = 4, QUORATE_SEQUENCE = 8,
       QUORATE_CHECKS_ROWID = 16 };

/* A program that opens b-trees more often is opaque. */
#define QUORATE_TREES_MAX 48

typedef struct {
  u32 flags;
  u32 nTree;
  struct { u32 root; u32 uses; } aTree[QUORATE_TREES_MAX];
} QuorateProgram;

typedef struct {
  QuorateProgram report;
  int aCursor[QUORATE_TREES_MAX];
  int nSeek;        /* The opcodes that position a cursor */
  int nLoop;        /* The tables of all WHERE loops */
  int nOneRow;      /* Those of which the planner knows that one row matches at most */
  int isBlind;
  Table *pSequences;
} QuorateWalk;

/* Whether an UPDATE by rowid may contain this opcode and still neither fail, branch nor reveal
** anything, whatever the row contains. It may not change an index either, where its values could be
** found without visiting the row. */
static int quorateIsBlind(const Op *pOp){
  switch( pOp->opcode ){
    case OP_Halt: return pOp->p1==SQLITE_OK;
    case OP_Delete: return (pOp->p2 & OPFLAG_ISNOOP)!=0;
    /* Tests whether the row was found. */
    case OP_IsNull: return pOp[-1].opcode==OP_Rowid && pOp[-1].p2==pOp->p1;
    /* Only a build with SQLITE_DEBUG has these. */
    case OP_ReleaseReg: case OP_Abortable: case OP_TableLock:
    case OP_Init: case OP_Transaction: case OP_Goto: case OP_Noop: case OP_Explain:
    case OP_OpenWrite: case OP_Close: case OP_SeekRowid:
    case OP_Rowid: case OP_Column: case OP_Null: case OP_Variable: case OP_Integer: case OP_Int64:
    case OP_Real: case OP_String8: case OP_String: case OP_Blob: case OP_Copy: case OP_SCopy:
    case OP_IntCopy: case OP_Add: case OP_Subtract: case OP_Multiply: case OP_Affinity:
    case OP_RealAffinity: case OP_MakeRecord: case OP_Insert:
      return 1;
    default: return 0;
  }
}

static void quorateAddTree(QuorateWalk *w, int iCursor, u32 root, u32 uses){
  u32 i = w->report.nTree;
  if( i==QUORATE_TREES_MAX ){
    w->report.flags |= QUORATE_OPAQUE;
    return;
  }
  w->aCursor[i] = iCursor;
  w->report.aTree[i].root = root;
  w->report.aTree[i].uses = uses;
  w->report.nTree++;
}

/* Adds a use to the b-trees from iFirst on that are opened for writing with this cursor. Returns
** whether there is one. */
static int quorateUseCursor(QuorateWalk *w, u32 iFirst, int iCursor, u32 use){
  int isFound = 0;
  u32 i;
  for(i=iFirst; i<w->report.nTree; i++){
    if( w->aCursor[i]==iCursor && (w->report.aTree[i].uses & QUORATE_WRITES) ){
      w->report.aTree[i].uses |= use;
      isFound = 1;
    }
  }
  return isFound;
}

/* Walks the main program or that of a trigger. Each numbers its own cursors. */
static void quorateWalk(QuorateWalk *w, const Op *aOp, int nOp){
  u32 iFirst = w->report.nTree;
  /* The cursor that walks the rows of a RETURNING clause, or sqlite_sequence. Neither is a search,
  ** and the second has the number of another. */
  int iOwn = -1;
  const Op *pOp;
  for(pOp=aOp; pOp<&aOp[nOp]; pOp++){
    int isWrite = pOp->opcode==OP_OpenWrite;
    if( pOp->opcode==OP_Clear ){
      quorateAddTree(w, -1, pOp->p1, QUORATE_SEARCHES|QUORATE_WRITES|QUORATE_REMOVES);
    }else if( isWrite || pOp->opcode==OP_OpenRead || pOp->opcode==OP_ReopenIdx ){
      /* This is how a foreign key looks for its parent by rowid. */
      int findsParent = pOp+3<&aOp[nOp] && pOp[1].opcode==OP_NotExists && pOp[1].p1==pOp->p1
                     && pOp[2].opcode==OP_Goto;
      if( pOp->p3!=0 || (pOp->p5 & OPFLAG_P2ISREG) ) w->report.flags |= QUORATE_OPAQUE;
      quorateAddTree(w, pOp->p1, pOp->p2,
          isWrite ? QUORATE_WRITES : findsParent ? QUORATE_FINDS_PARENT : QUORATE_SEARCHES);
    }
  }
  for(pOp=aOp; pOp<&aOp[nOp]; pOp++){
    w->isBlind = w->isBlind && quorateIsBlind(pOp);
    switch( pOp->opcode ){
      case OP_NotExists: case OP_SeekRowid: case OP_SeekLT: case OP_SeekLE: case OP_SeekGE:
      case OP_SeekGT: case OP_SeekScan: case OP_SeekEnd: case OP_IfNoHope: case OP_NoConflict:
      case OP_NotFound: case OP_Found: case OP_IFindKey: case OP_Rewind: case OP_Last: case OP_Next:
      case OP_Prev: case OP_IfEmpty: case OP_IfSizeBetween: case OP_Count: case OP_Program:
        if( pOp->opcode==OP_Rewind && pOp[-1].opcode==OP_FkCheck ) iOwn = pOp->p1;
        if( pOp->opcode!=OP_Program && pOp->p1==iOwn ) break;
        w->nSeek++;
        if( pOp->opcode!=OP_Program && quorateUseCursor(w, iFirst, pOp->p1, QUORATE_SEARCHES)
         && pOp->opcode==OP_NotExists ){
          w->report.flags |= QUORATE_CHECKS_ROWID;
        }
        break;
      case OP_OpenRead:
        if( w->pSequences && (Pgno)pOp->p2==w->pSequences->tnum ) iOwn = pOp->p1;
        break;
      case OP_Close:
        if( pOp->p1==iOwn ) iOwn = -1;
        break;
      case OP_Delete:
        if( !(pOp->p2 & OPFLAG_ISNOOP) ) quorateUseCursor(w, iFirst, pOp->p1, QUORATE_REMOVES);
        break;
      case OP_Noop:
        if( pOp->p4type!=P4_TABLE ) break;
        w->nLoop++;
        w->nOneRow += pOp->p3;
        if( pOp->p4.pTab==w->pSequences ) w->report.flags |= QUORATE_OPAQUE;
        break;
      case OP_MemMax:
        w->report.flags |= QUORATE_SEQUENCE;
        break;
      case OP_VBegin: case OP_VOpen: case OP_VUpdate: case OP_VCheck: case OP_Pagecount:
      case OP_ReadCookie: case OP_IntegrityCk: case OP_SqlExec:
        w->report.flags |= QUORATE_OPAQUE;
        break;
    }
  }
}

/* Reports the program that is starting, if that is wanted. */
static void quorateReportProgram(sqlite3 *db, Vdbe *p){
  Pager *pPager = sqlite3BtreePager(db->aDb[0].pBt);
  QuorateWalk w;
  SubProgram *pSub;
  u32 i;

  if( pPager->pWal==0 || !pPager->pWal->isPrivate || p->pFrame || db->nVdbeExec>1 ) return;
  if( sqlite3OsFileControl(sqlite3PagerFile(pPager), QUORATE_PROGRAM, 0)!=SQLITE_OK ) return;
  memset(&w, 0, sizeof(w));
  w.isBlind = 1;
  w.pSequences = db->aDb[0].pSchema->pSeqTab;
  quorateWalk(&w, p->aOp, p->nOp);
  for(pSub=p->pProgram; pSub; pSub=pSub->pNext) quorateWalk(&w, pSub->aOp, pSub->nOp);
  if( w.nSeek==1 && w.nLoop==1 && w.nOneRow==1 ){
    w.report.flags |= QUORATE_ONE_ROW | (w.isBlind ? QUORATE_BLIND : 0);
  }
  /* AUTOINCREMENT learns from this table only the next rowid. Any other use is opaque. */
  for(i=0; w.pSequences && i<w.report.nTree; i++){
    if( w.report.aTree[i].root!=w.pSequences->tnum ) continue;
    w.report.aTree[i].uses = 0;
    if( !(w.report.flags & QUORATE_SEQUENCE) ) w.report.flags |= QUORATE_OPAQUE;
  }
  sqlite3OsFileControlHint(sqlite3PagerFile(pPager), QUORATE_PROGRAM, &w.report);
}
