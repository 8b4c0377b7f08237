package procs

import "testing"

func TestAsyncIONeedsOneProcessorAndSuspendsPolling(t *testing.T) {
	defer currentProcs.Store(currentProcs.Swap(1))
	defer reduced.Store(reduced.Swap(true))
	defer isAsyncAllowed.Store(false)
	if BeginAsync() {
		t.Fatal("asynchronous I/O is used without AllowAsync")
	}
	if AllowAsync(); !BeginAsync() || !InAsync() {
		t.Fatal("asynchronous I/O is not used, or the process may poll during it")
	}
	if EndAsync(); InAsync() {
		t.Error("the process may not poll after the I/O has ended")
	}
	if currentProcs.Store(2); BeginAsync() {
		t.Error("asynchronous I/O is used with two processors")
	}
}
