package netquic

// KeepMonitorAwake does nothing. It exists for compatibility.
func KeepMonitorAwake() {}
