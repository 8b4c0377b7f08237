// The operations of store_lmdb.go. Each takes several calls of LMDB, so they are written in C, and
// LMDB is charged only one cgo call. The functions return an error code of LMDB.

#include <lmdb.h>
#include <stdlib.h>
#include <string.h>

enum { SCAN_PAIRS = 128 };

// A reader is a read transaction and a cursor that one goroutine reuses for all of its operations.
typedef struct {
	MDB_txn *txn;
	MDB_cursor *cursor;
	MDB_dbi dbi;
	size_t value_size;  // of the last get
	MDB_cursor_op step; // of the current scan
	int count;          // pairs in the batch below; 0 at the end of the database
	MDB_val keys[SCAN_PAIRS], values[SCAN_PAIRS];
} lmdb_reader;

static int lmdb_open(MDB_env *env, char *dir, unsigned flags, size_t map_size, MDB_dbi *dbi) {
	int rc = mdb_env_set_mapsize(env, map_size);
	if (rc) return rc;
	rc = mdb_env_open(env, dir, flags, 0644);
	if (rc) return rc;

	// The handle of the unnamed database outlives the transaction.
	MDB_txn *txn;
	rc = mdb_txn_begin(env, NULL, MDB_RDONLY, &txn);
	if (rc) return rc;
	rc = mdb_dbi_open(txn, NULL, 0, dbi);
	mdb_txn_abort(txn);
	return rc;
}

// lmdb_finish commits a write transaction, or aborts it if rc is an error.
static int lmdb_finish(MDB_txn *txn, int rc) {
	if (!rc) return mdb_txn_commit(txn);
	mdb_txn_abort(txn);
	return rc;
}

static int lmdb_put(MDB_env *env, MDB_dbi dbi, char *key, size_t key_size, char *value,
		size_t value_size) {
	MDB_txn *txn;
	int rc = mdb_txn_begin(env, NULL, 0, &txn);
	if (rc) return rc;

	rc = mdb_put(txn, dbi, &(MDB_val){key_size, key}, &(MDB_val){value_size, value}, 0);
	return lmdb_finish(txn, rc);
}

// lmdb_put_batch writes concatenated pairs in one transaction.
static int lmdb_put_batch(MDB_env *env, MDB_dbi dbi, char *pairs, size_t size, size_t key_size,
		size_t value_size, unsigned flags) {
	MDB_txn *txn;
	int rc = mdb_txn_begin(env, NULL, 0, &txn);
	if (rc) return rc;

	MDB_cursor *cursor; // closed with the transaction
	rc = mdb_cursor_open(txn, dbi, &cursor);
	for (char *p = pairs; !rc && p < pairs + size; p += key_size + value_size) {
		MDB_val key = {key_size, p}, value = {value_size, p + key_size};
		rc = mdb_cursor_put(cursor, &key, &value, flags);
	}
	return lmdb_finish(txn, rc);
}

// lmdb_reader_open initializes a zeroed reader, which must be closed even after an error.
static int lmdb_reader_open(lmdb_reader *r, MDB_env *env, MDB_dbi dbi) {
	r->dbi = dbi;
	int rc = mdb_txn_begin(env, NULL, MDB_RDONLY, &r->txn);
	if (rc) return rc;

	rc = mdb_cursor_open(r->txn, dbi, &r->cursor);
	mdb_txn_reset(r->txn);
	return rc;
}

static void lmdb_reader_close(lmdb_reader *r) {
	if (r->cursor) mdb_cursor_close(r->cursor);
	if (r->txn) mdb_txn_abort(r->txn);
	free(r);
}

// lmdb_renew takes a new snapshot. A scan returns pairs in place, so it has left its snapshot open.
static int lmdb_renew(lmdb_reader *r) {
	mdb_txn_reset(r->txn); // does nothing if there is no snapshot
	return mdb_txn_renew(r->txn);
}

// lmdb_get sets r->value_size, and copies the value if it fits in the buffer.
static int lmdb_get(lmdb_reader *r, char *key, size_t key_size, char *buffer, size_t capacity) {
	int rc = lmdb_renew(r);
	if (rc) return rc;

	MDB_val value;
	rc = mdb_get(r->txn, r->dbi, &(MDB_val){key_size, key}, &value);
	if (!rc) {
		r->value_size = value.mv_size;
		if (value.mv_size <= capacity) memcpy(buffer, value.mv_data, value.mv_size);
	}

	mdb_txn_reset(r->txn); // an open snapshot would keep a writer from reusing pages
	return rc;
}

// lmdb_scan_fill reads a batch of at most limit pairs, and uses op to reach the first of them. A
// negative limit means no limit.
static int lmdb_scan_fill(lmdb_reader *r, MDB_cursor_op op, long limit) {
	int rc = 0, count = 0;
	for (; count < SCAN_PAIRS && count != limit; count++) {
		rc = mdb_cursor_get(r->cursor, &r->keys[count], &r->values[count], op);
		if (rc) break;
		op = r->step;
	}
	r->count = count;
	return rc;
}

// lmdb_scan_open reads the first batch. The operation first is MDB_FIRST, MDB_LAST, or
// MDB_SET_RANGE with a start key.
static int lmdb_scan_open(lmdb_reader *r, MDB_cursor_op first, char *start, size_t size,
		long limit) {
	r->count = 0;
	int rc = lmdb_renew(r);
	if (rc) return rc;
	rc = mdb_cursor_renew(r->txn, r->cursor);
	if (rc) return rc;

	r->step = first == MDB_LAST ? MDB_PREV : MDB_NEXT;
	r->keys[0] = (MDB_val){size, start};
	rc = lmdb_scan_fill(r, first, limit);
	if (r->count == 0) r->keys[0].mv_data = NULL; // C must not keep a pointer to Go's memory
	return rc;
}
