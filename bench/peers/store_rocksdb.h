// The loops of store_rocksdb.go. They are written in C, so that RocksDB is not charged a cgo call
// for every step.

#include <rocksdb/c.h>
#include <stdlib.h>
#include <string.h>

// Beyond MAX_COPY_BYTES, a pair is returned in place, at the cost of one cgo call.
enum { SCAN_PAIRS = 32, MAX_COPY_BYTES = 512 };

// A scan holds a batch of pairs. The iterator stays on the last one, which is not copied.
typedef struct {
	rocksdb_iterator_t *iter;
	void (*step)(rocksdb_iterator_t *); // rocksdb_iter_next or rocksdb_iter_prev
	int count; // 0 at the end of the database
	rocksdb_slice_t keys[SCAN_PAIRS], values[SCAN_PAIRS];
	char copies[SCAN_PAIRS * MAX_COPY_BYTES];
} scan;

static char *move_slice(rocksdb_slice_t *slice, char *to) {
	memcpy(to, slice->data, slice->size);
	slice->data = to;
	return to + slice->size;
}

// scan_fill reads a batch of at most limit pairs. A negative limit means no limit.
static void scan_fill(scan *s, long limit) {
	char *unused = s->copies;
	s->count = 0;
	for (; rocksdb_iter_valid(s->iter); s->step(s->iter)) {
		rocksdb_slice_t *key = &s->keys[s->count], *value = &s->values[s->count];
		*key = rocksdb_iter_key_slice(s->iter);
		*value = rocksdb_iter_value_slice(s->iter);
		s->count++;
		if (s->count == limit || s->count == SCAN_PAIRS) return;
		if (key->size + value->size > MAX_COPY_BYTES) return;
		unused = move_slice(key, unused);
		unused = move_slice(value, unused);
	}
}

static scan *scan_create(rocksdb_t *db, rocksdb_readoptions_t *options,
		void (*step)(rocksdb_iterator_t *)) {
	scan *s = malloc(sizeof *s);
	if (!s) abort();
	s->iter = rocksdb_create_iterator(db, options);
	s->step = step;
	return s;
}

static scan *scan_open(rocksdb_t *db, rocksdb_readoptions_t *options, char *start, size_t size,
		long limit) {
	scan *s = scan_create(db, options, rocksdb_iter_next);
	rocksdb_iter_seek(s->iter, start, size);
	scan_fill(s, limit);
	return s;
}

static scan *scan_open_reverse(rocksdb_t *db, rocksdb_readoptions_t *options) {
	scan *s = scan_create(db, options, rocksdb_iter_prev);
	rocksdb_iter_seek_to_last(s->iter);
	scan_fill(s, -1);
	return s;
}

static void scan_next(scan *s, long limit) {
	if (rocksdb_iter_valid(s->iter)) s->step(s->iter);
	scan_fill(s, limit);
}

static char *scan_close(scan *s) {
	char *err = NULL;
	rocksdb_iter_get_error(s->iter, &err);
	rocksdb_iter_destroy(s->iter);
	free(s);
	return err;
}

// multi_get reads n concatenated keys, and concatenates their values. Every key must have a value
// of value_size bytes.
static char *multi_get(rocksdb_t *db, rocksdb_readoptions_t *options,
		rocksdb_column_family_handle_t *family, size_t n, char *keys, size_t key_size,
		char *values, size_t value_size) {
	rocksdb_slice_t slices[n];
	rocksdb_pinnableslice_t *found[n];
	char *errs[n], *err = NULL;
	for (size_t i = 0; i < n; i++) slices[i] = (rocksdb_slice_t){keys + i * key_size, key_size};
	rocksdb_batched_multi_get_cf_slice(db, options, family, n, slices, found, errs, false);
	for (size_t i = 0; i < n; i++) {
		size_t size = 0;
		const char *value = rocksdb_pinnableslice_value(found[i], &size);
		if (size == value_size) {
			memcpy(values + i * size, value, size);
		} else if (!err) {
			err = strdup(errs[i] ? errs[i] : "a value is missing or has the wrong size");
		}
		free(errs[i]);
		rocksdb_pinnableslice_destroy(found[i]);
	}
	return err;
}

// put_batch atomically writes concatenated pairs.
static char *put_batch(rocksdb_t *db, rocksdb_writeoptions_t *options, rocksdb_writebatch_t *batch,
		char *pairs, size_t size, size_t key_size, size_t value_size) {
	char *err = NULL;
	rocksdb_writebatch_clear(batch);
	for (char *p = pairs; p < pairs + size; p += key_size + value_size) {
		rocksdb_writebatch_put(batch, p, key_size, p + key_size, value_size);
	}
	rocksdb_write(db, options, batch, &err);
	return err;
}

// table_append adds concatenated pairs to an SSTable, and finishes the table if it has then reached
// max_bytes. It returns whether the table is still open.
static bool table_append(rocksdb_sstfilewriter_t *writer, char *pairs, size_t size, size_t key_size,
		size_t value_size, uint64_t max_bytes, char **err) {
	for (char *p = pairs; p < pairs + size && !*err; p += key_size + value_size) {
		rocksdb_sstfilewriter_put(writer, p, key_size, p + key_size, value_size, err);
	}

	uint64_t written;
	rocksdb_sstfilewriter_file_size(writer, &written);
	if (*err || written < max_bytes) return true;
	rocksdb_sstfilewriter_finish(writer, err);
	return false;
}
