/* Lets a statement be compiled and run with the functions and options of its application, on a
** connection that others share. See `ffi/application.rs` in `io/sqlite`, whose `Hooks` is this structure.
**
** sqlite3_create_function() and sqlite3_db_config() cannot do that. They expire all statements, reach the
** schema's expressions and our own SQL, and a replaced built-in function never comes back.
*/
#include <time.h>

typedef struct QuorateApplication {
  int isRefused;
  int hasPlaceholders;
  int aLimit[SQLITE_N_LIMIT];
  i64 nSpareLoops;
  int (*xFind)(const char *zName, int nArg, int hasOwn, u32 *pFlags, int *pIsAggregate);
  void (*xUses)(int eKind, const char *zName);
  int (*xUtcOffset)(i64 iTime, i64 *pOffset);
  void (*xAction)(int, const char*, const char*, const char*, const char*);
  void (*xScalar)(sqlite3_context*, int, sqlite3_value**);
  void (*xStep)(sqlite3_context*, int, sqlite3_value**);
  void (*xFinal)(sqlite3_context*);
} QuorateApplication;

_Static_assert(SQLITE_N_LIMIT==16, "change LIMIT_COUNT in ffi/application.rs");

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
  db->quorateHasApp = 1;
  quorateApp = p;
  return removed;
}

void quorate_leave(sqlite3 *db, u64 removed){
  db->flags |= removed;
  db->quorateHasApp = 0;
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

/* The value of a limit. The application's holds only while its own statement is compiled or run. With
** sqlite3_limit() it would also apply to the schema, which might then fail to load, and to our hook. */
static int quorateLimit(sqlite3 *db, int eLimit){
  int n = db->aLimit[eLimit];
  if( !db->quorateHasApp || !quorateApp || quorateApp->aLimit[eLimit]>=n || db->pPreUpdate ) return n;
  return (db->pParse ? quorateIsCompiling(db) : db->nVdbeExec==1) ? quorateApp->aLimit[eLimit] : n;
}

/* Counts an iteration of a loop, and returns whether the run must end. Each one before the first placeholder
** pays for a few after it. That leaves room for a batch of calls, but not for a loop that a placeholder has
** made endless. */
static int quorateHasLoopedEnough(sqlite3 *db){
  if( !quorateApp || db->nVdbeExec!=1 ) return 0;
  quorateApp->nSpareLoops += quorateApp->hasPlaceholders ? -1 : 16;
  return quorateApp->nSpareLoops<0;
}

/* Like osLocaltime(), in the application's time zone. Returns -1 if the application has none. */
static int quorateLocaltime(time_t t, struct tm *pTm){
  i64 offset = 0;
  int rc = quorateApp ? quorateApp->xUtcOffset(t, &offset) : -1;
  t += offset;
  return rc ? rc : gmtime_r(&t, pTm)==0;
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

