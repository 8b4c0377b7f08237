package nodebackup

import "kvd/lsm/tier/s3/s3test"

func init() { s3test.Isolate() }
