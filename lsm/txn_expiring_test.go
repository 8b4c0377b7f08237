package lsm

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

func TestUpdateGivesUpIfAKeyExpiresInEveryAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		for i := range 100 {
			expires := time.Now().Add(time.Duration(i+1) * time.Millisecond)
			if err := db.PutExpiring(fmt.Append(nil, i), nil, expires, NoSync); err != nil {
				t.Fatal(err)
			}
		}
		attempts := 0
		err := db.Update(func(txn *Txn) error {
			if _, err := txn.Get(fmt.Append(nil, attempts)); err != nil {
				return err
			}
			attempts++
			time.Sleep(time.Millisecond)
			return txn.Delete([]byte("other"))
		})
		if err != ErrConflict || attempts != maxExpiries {
			t.Errorf("%v after %d attempts", err, attempts)
		}
	})
}
