package main

// suite is a group of tests that gets a share of the time budget.
type suite struct {
	name        string
	pkg         string // "" runs all fuzz targets
	run         string // regular expression that selects the tests
	share       int    // of the budget, relative to the other suites
	tests       int    // number of tests that divide the share among them, or the constant repeated
	tags        string // build tags
	description string
}

// repeated marks a suite whose tests do not use -budget. They run again with a new KVD_TEST_SEED
// until their time is up.
const repeated = 0

const (
	core   = "./replication/internal/core"
	dynamo = "./replication/internal/dynamo"
)

// suites lists the suites in the order in which they run.
var suites = []suite{
	{"metamorphic", "./lsm/metamorphic", "^TestMetamorphic$", 12, 1, "",
		"the same operations give the same results under many option sets and in a model"},
	{"faults", "./lsm", "^TestEveryOperationFails$", 12, 1, "",
		"each file system operation fails in every way, once and permanently"},
	{"crash", "./lsm", "^TestCrash(AtEveryOperation|DuringRecovery)$", 28, 2, "",
		"power is lost at each file system operation, and again during recovery"},
	{"corruption", "./lsm", "^TestCorruptionMatrix$|^TestEveryByteFlipped$|^TestLogFlipped",
		5, 1, "",
		"each block of each file is corrupted, truncated, missing or unreadable"},
	{"salvage", "./lsm", "^TestSalvage(Faults|Crashes)?$", 3, 2, "",
		"the intact data of a corrupt database is copied to a new one"},
	{"scrub", "./lsm", "^TestScrub", 2, 2, "",
		"corruption under an open database is detected, with no false positives"},
	{"compaction", "./lsm", "^TestCompactionStaysWithinItsBounds$", 3, 1, "",
		"space, bytes written and blocks per seek stay within their bounds in random workloads"},
	{"processes", "./cmd/kvd/internal/systemtest", "^TestProcess", 18, 1, "",
		"a real node under load is killed, terminated, stopped, and its disk fills up"},
	{"cluster", core, "^Test(Simulation|Register)$", 20, 1, "",
		"simulated clusters with crashes, network partitions, lost disks and clock skew"},
	{"applications", core, "^TestApplicationSimulation$", 8, 1, "fewpartitions",
		"clients without causal contexts change nodes and retry, and read what they last wrote"},
	{"disks", core, "^TestLostDiskSimulation$", 8, 1, "fewpartitions",
		"after disks are lost, reverted or restored, a read returns the last write or an error"},
	{"bootstrap", "./replication/server", "^TestStartOrderSimulation$", 1, repeated, "",
		"empty nodes with an outdated list form no second cluster beside a running member"},
	{"availability", core, "^TestAvailabilitySimulation$", 8, repeated, "fewpartitions",
		"while one node is faulty, each request through another node succeeds at its first try"},
	{"outages", dynamo + "/quorum", "^TestOutageSimulation$", 2, 1, "fewpartitions",
		"a majority of the replicas misses writes, and later deletes still replace them"},
	{"moves", core, "^TestMoves$", 12, 1, "fewpartitions",
		"simulated clusters whose nodes join, leave and are replaced under the same faults"},
	{"expiry", core, "^TestExpirySimulation$", 6, 1, "fewpartitions",
		"simulated clusters whose values expire while clocks jump and drift"},
	{"batches", core, "^TestBatchSimulation$", 6, 1, "fewpartitions",
		"batches in simulated clusters are applied completely or not at all"},
	{"bulk", core, "^TestBulkSimulation$", 6, 1, "fewpartitions",
		"bulk loads in simulated clusters give each key the guarantees of a single write"},
	{"feed", core, "^TestFeedSimulation$", 12, 1, "fewpartitions",
		"watchers of simulated clusters miss no change, and range queries stay exact"},
	{"atomic", "./replication/internal/linear", "^TestAtomicKeys$", 12, 1, "fewpartitions",
		"conditional writes in simulated clusters are linearizable"},
	{"transactions", "./replication/internal/linear", "^TestTransactionSimulation$", 12, 1,
		"fewpartitions",
		"transactions in simulated clusters and their backups are strictly serializable"},
	{"twophase", "./replication/internal/linear", "^TestTwoPhaseSimulation$", 12, 1,
		"fewpartitions",
		"so are transactions across partitions, whose intents and marks never outlive the faults"},
	{"frontends", "./cmd/kvd/internal/frontendtest", "^TestLinearizable$", 8, 1, "",
		"Redis, memcached and HTTP clients share keys while nodes crash, stall and are cut off"},
	{"chaos", "./cmd/kvd/internal/systemtest", "^TestCluster(Chaos|Grows)$", 16, 1, "",
		"real clusters whose nodes are killed, paused, isolated, wiped, added and removed"},
	{"pauses", "./cmd/kvd/internal/systemtest", "^TestApplicationsUnderFaults$", 8, 1, "",
		"clients that time out and retry read what they last wrote while real nodes pause"},
	{"counters", "./cmd/kvd/internal/systemtest", "^TestClusterCounts$", 8, 1, "",
		"16 clients increment 10 counters on five real nodes under the same faults"},
	{"transfers", "./cmd/kvd/internal/systemtest",
		"^Test(ClusterTransfers|NoTransferFailsWithOneNode|BackupsHoldWholeTransfers)$", 8, 2, "",
		"transfers keep their total while real nodes are killed, paused, backed up and restored"},
	{"upgrades", "./cmd/kvd/internal/systemtest", "^Test(Upgrade|MixedCluster)", 4, 1, "",
		"real clusters of the last release are upgraded under load, once, whatever the budget"},
	{"wal", "./wal", "^Test(Model|RecycledSegmentShowsNoOldRecords)$", 1, repeated, "",
		"the write-ahead log recovers after power losses, also in recycled segments"},
	{"scans", "./replication/node", "^TestScanModel$", 1, repeated, "",
		"scans of a standalone node match a sorted list"},
	{"clusterscans", dynamo + "/quorum", "^TestScansDuringFaults$", 1, repeated, "",
		"scans of simulated clusters miss no acknowledged write"},
	{"gossip", dynamo + "/gossip", "^TestMergeIsOrderIndependent$", 1, repeated, "",
		"membership tables merge to the same result in any order"},
	{"wire", "./replication/wire", "^TestRandomRequestsRoundTrip$", 1, repeated, "",
		"random requests are decoded as they were encoded"},
	{"fuzz", "", "", 20, 1, "",
		"every decoder is fuzzed"},
}
