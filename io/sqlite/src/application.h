/* Lets a statement be compiled and run with the functions and options of its application, on a
** connection that others share. See `ffi/application.rs` in `quorate-io`, whose `Hooks` is this structure.
**
** sqlite3_create_function() and sqlite3_db_config() cannot do that. They expire all statements, reach the
** schema's expressions and our own SQL, and a replaced built-in function never comes back.
*/
typedef struct QuorateApplication {
  int isRefused;
  int hasPlaceholders;
  int (*xFind)(const char *zName, int nArg, int hasOwn, u32 *pFlags, int *pIsAggregate);
  void (*xUses)(int eKind, const char *zName);
  int (*xLimit)(int eLimit);
  void (*xAction)(int, const char*, const char*, const char*, const char*);
  void (*xScalar)(sqlite3_context*, int, sqlite3_value**);
  void (*xStep)(sqlite3_context*, int, sqlite3_value**);
  void (*xFinal)(sqlite3_context*);
} QuorateApplication;

enum { QUORATE_SCHEMA_FUNCTION, QUORATE_COLLATION, QUORATE_MODULE };
/* The P5 of an OP_IsNull that jumps only in a run with placeholders. */
enum { QUORATE_IF_PLACEHOLDERS = 0x5155 };

static _Thread_local QuorateApplication *quorateApp;

QuorateApplication *quorate_application(void){ return quorateApp; }

/* Makes p the application of this thread, and turns off the features with the bits in `disabled`. Returns
** the argument for quorate_leave(). */
u64 quorate_enter(sqlite3 *db, QuorateApplication *p, u8 disabled){
  u64 removed = db->flags & ((disabled & 1 ? SQLITE_DqsDML : 0) | (disabled & 2 ? SQLITE_DqsDDL : 0)
    | (disabled & 4 ? SQLITE_EnableTrigger : 0) | (disabled & 8 ? SQLITE_EnableView : 0));
  db->flags ^= removed;
  quorateApp = p;
  return removed;
}

void quorate_leave(sqlite3 *db, u64 removed){
  db->flags |= removed;
  quorateApp = 0;
}

/* Whether the application's own statement is being compiled. The schema, and the statements of virtual
** tables and hooks, are compiled inside another statement. */
static int quorateIsCompiling(sqlite3 *db){
  return quorateApp && db->pParse && !db->init.busy && db->nVdbeExec==0
      && sqlite3ParseToplevel(db->pParse)->pOuterParse==0;
}

static void quorateUses(sqlite3 *db, int eKind, const char *zName){
  if( quorateIsCompiling(db) ) quorateApp->xUses(eKind, zName);
}

/* Whether n exceeds a limit that the application has lowered, while its own statement is compiled or run.
** sqlite3_limit() would also apply to the schema, which might then fail to load. */
static int quorateExceeds(sqlite3 *db, int eLimit, int n){
  return quorateApp && (db->pParse ? quorateIsCompiling(db) : db->nVdbeExec==1)
      && n>quorateApp->xLimit(eLimit);
}

static int quorateIsOwn(const FuncDef *p){
  return !quorateApp || (p->xSFunc!=quorateApp->xScalar && p->xSFunc!=quorateApp->xStep);
}

/* Whether the application has replaced one of our functions. */
static int quorateIsReplaced(const char *zName){
  u32 flags = 0;
  int isAggregate = 0;
  return quorateApp && quorateApp->xFind(zName, -2, 1, &flags, &isAggregate)>=0;
}

/* Returns the application's function, or else pOwn. The statement owns the definition, whose user data is
** the function's index times 65536, plus the number of arguments. */
static FuncDef *quorateFindFunction(sqlite3 *db, const char *zName, int nArg, FuncDef *pOwn){
  FuncDef *p;
  Vdbe *v;
  void *pData;
  u32 flags = 0;
  int i, isAggregate = 0;
  if( !quorateIsCompiling(db) || (db->mDbFlags & DBFLAG_PreferBuiltin) ) return pOwn;
  if( pOwn && (pOwn->funcFlags & SQLITE_FUNC_INTERNAL) ) return pOwn;
  i = quorateApp->xFind(zName, nArg, pOwn && pOwn->xSFunc, &flags, &isAggregate);
  if( i<0 ) return pOwn;
  if( db->pParse->iSelfTab ){
    /* An index, a generated column or a CHECK, which every copy and client must evaluate alike. */
    quorateApp->xUses(QUORATE_SCHEMA_FUNCTION, zName);
    return pOwn;
  }
  v = sqlite3GetVdbe(sqlite3ParseToplevel(db->pParse));
  pData = (void*)((uptr)i<<16 | (u16)nArg);
  /* SQLite assumes that it finds a function again, so a second search must not need memory. */
  for(p=v ? v->pQuorateFunctions : 0; p; p=p->pNext) if( p->pUserData==pData ) return p;
  p = v ? sqlite3DbMallocZero(db, sizeof(*p)+strlen(zName)+1) : 0;
  if( p==0 ) return pOwn;
  flags &= SQLITE_DETERMINISTIC|SQLITE_DIRECTONLY|SQLITE_SUBTYPE|SQLITE_INNOCUOUS|SQLITE_RESULT_SUBTYPE;
  /* RUNONLY keeps the query planner from calling it. */
  p->funcFlags = SQLITE_UTF8 | SQLITE_FUNC_RUNONLY | (flags ^ SQLITE_FUNC_UNSAFE);
  p->nArg = (i16)nArg;
  p->pUserData = pData;
  p->xSFunc = isAggregate ? quorateApp->xStep : quorateApp->xScalar;
  p->xFinalize = isAggregate ? quorateApp->xFinal : 0;
  p->zName = (char*)&p[1];
  for(i=0; zName[i]; i++) ((char*)&p[1])[i] = sqlite3Tolower(zName[i]);
  p->pNext = v->pQuorateFunctions;
  v->pQuorateFunctions = p;
  return p;
}

static int quorateIsAmong(int iReg, int iFirst, int n){ return iReg>=iFirst && iReg<iFirst+n; }

/* Whether the result of a running call reaches a condition, an aggregate or another of the application's
** functions, rather than only a row. This follows the result through the instructions after the call. */
int quorate_is_result_examined(sqlite3_context *pCtx){
  const Vdbe *v = pCtx->pVdbe;
  int i, iReg;
  if( v==0 ) return 1; /* The end of an aggregate. */
  iReg = v->aOp[pCtx->iOp].p3;
  for(i=pCtx->iOp+1; i<v->nOp; i++){
    const Op *p = &v->aOp[i];
    const u8 kind = sqlite3OpcodeProperty[p->opcode];
    if( p->opcode==OP_ResultRow || p->opcode==OP_MakeRecord ){
      if( quorateIsAmong(iReg, p->p1, p->p2) ) return 0;
    }else if( p->opcode==OP_Copy || p->opcode==OP_SCopy ){
      if( quorateIsAmong(iReg, p->p1, p->p3+1) ) iReg += p->p2 - p->p1;
    }else if( p->opcode==OP_AggStep || p->opcode==OP_AggStep1 ){
      if( quorateIsAmong(iReg, p->p2, p->p5) ) return 1;
    }else if( p->opcode==OP_Function ){
      if( !quorateIsAmong(iReg, p->p2, p->p4.pCtx->argc) ) continue;
      if( !quorateIsOwn(p->p4.pCtx->pFunc) ) return 1;
      iReg = p->p3;
    }else if( ((kind & OPFLG_IN1) && p->p1==iReg) || ((kind & OPFLG_IN2) && p->p2==iReg)
           || ((kind & OPFLG_IN3) && p->p3==iReg) ){
      if( (kind & OPFLG_JUMP) && p->p5!=QUORATE_IF_PLACEHOLDERS ) return 1;
      if( kind & OPFLG_OUT2 ) iReg = p->p2;
      if( kind & OPFLG_OUT3 ) iReg = p->p3;
    }
  }
  return 1;
}

/* Whether one of our functions may have failed because an argument is a placeholder. */
static int quorateRejectsPlaceholder(sqlite3_context *pCtx){
  int i;
  if( pCtx->isError!=SQLITE_ERROR || !quorateApp || !quorateApp->hasPlaceholders ) return 0;
  for(i=0; i<pCtx->argc; i++){
    if( pCtx->argv[i]->flags & MEM_Null ) return quorateIsOwn(pCtx->pFunc);
  }
  return 0;
}

/* Whether the aggregate's result is wanted. SQLite also finalizes the aggregates of a statement that has
** failed, only to free them. */
static _Thread_local int quorateIsFinalWanted;
int quorate_is_final_wanted(void){ return quorateIsFinalWanted; }

