package lsm

// Hooks has the operations on a database that only the kvd server needs: reads and writes that
// never block, the pacing of background work, hints for tiering, and the identity of the
// directory.
//
// Hooks is not part of the stable API. It is exported because the server is in other packages, and
// its methods may change or disappear in any release.
type Hooks struct{ db *DB }

// Hooks returns the operations of the kvd server. They are not part of the stable API.
func (db *DB) Hooks() Hooks { return Hooks{db} }
