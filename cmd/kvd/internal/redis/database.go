package redis

import "kvd/cmd/kvd/internal/frontend"

// A database is a key prefix; see frontend.Database. The prefix is added to the key arguments of a
// command when it is parsed, so authorization and execution see the keys as they are stored.

const errNoDatabase replyError = "ERR DB index is out of range"

func parseDatabase(arg []byte) (frontend.Database, error) {
	n, err := parseInt(arg)
	switch {
	case err != nil:
		return 0, err
	case n < 0 || n >= frontend.Databases:
		return 0, errNoDatabase
	}
	return frontend.Database(n), nil
}

func selectDatabase(s *session, r request) error {
	db, err := parseDatabase(r.args[1])
	if err == nil {
		s.db = db
		s.Status("OK")
	}
	return err
}

// qualify replaces the key arguments with their stored names in db. It must be called exactly once
// for each command of a client.
func (r *request) qualify(db frontend.Database) {
	r.keys.arrange(r.args)
	first, last := r.keys.span(r.args)
	for i := first; i <= last; i += r.keys.step {
		if i == 2 && r.name == "copy" {
			db = destinationOf(r.args[3:], db)
		}
		r.args[i] = db.StoredKey(r.args[i])
	}
	if r.flags&scripted != 0 {
		r.appendDatabase(db)
	}
}

// usesOnePartition reports whether a qualified request has a key in a database that is on one
// partition, or is a script in such a database.
func (r request) usesOnePartition() bool {
	if r.flags&scripted != 0 && frontend.Database(r.args[len(r.args)-1][0]).IsOnePartition() {
		return true
	}
	first, last := r.keys.span(r.args)
	for i := first; i <= last; i += r.keys.step {
		if frontend.DatabaseOf(r.args[i]).IsOnePartition() {
			return true
		}
	}
	return false
}

// destinationOf returns the database that the options of COPY name, or else db. The command itself
// reports invalid options.
func destinationOf(options [][]byte, db frontend.Database) frontend.Database {
	for i := 0; i+1 < len(options); i++ {
		if named, err := parseDatabase(options[i+1]); err == nil && is(options[i], "db") {
			db = named
		}
	}
	return db
}

// database returns the database of the next command. In a transaction that is the database which
// the queued commands will have selected.
func (s *session) database() frontend.Database {
	if s.multi.hasSelect {
		return s.multi.db
	}
	return s.db
}

// mayChangeDatabase reports whether r has to be executed before the next command is parsed.
func (s *session) mayChangeDatabase(r *request) bool {
	if r.on != nil {
		return false
	}
	// A command that is not queued may end the transaction, which applies or drops a queued SELECT.
	mayEndTransaction := r.flags&unqueued != 0
	return r.name == "select" || r.name == "reset" || (s.multi.hasSelect && mayEndTransaction)
}

// noteSelect records the effect that a queued SELECT will have. The session's own database changes
// only when EXEC executes it.
func (m *multi) noteSelect(r *request) {
	if r.name != "select" {
		return
	}
	if db, err := parseDatabase(r.args[1]); err == nil {
		m.db = db
		m.hasSelect = true
	}
}
