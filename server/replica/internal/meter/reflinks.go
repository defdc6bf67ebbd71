package meter

// reflinkWatch is the job that notices when clones begin or cease to share blocks of a log. Neither
// changes the log's file or its index.
type reflinkWatch struct {
	log       *file
	bytes     int64 // shared at the last look
	change    int64 // that no pass has observed yet
	extents   int   // of the log at the last look
	waited    int   // passes since then
	queued    bool
	suspected bool // a relative's reflinks may have changed since the last look
}

// due is called once in a pass. A shared log stays under watch, because the file system frees a
// deleted clone at some later time.
func (w *reflinkWatch) due(layers int) bool {
	if w.waited++; w.queued || !w.suspected && w.bytes == 0 || w.waited <= (w.extents+layers)/extentsPerPass {
		return false
	}
	w.queued, w.suspected, w.waited = true, false, 0
	return true
}

func (w *reflinkWatch) step(Disk) (done bool) {
	if now, err := w.log.Reflinks(); err == nil {
		w.change += max(now.Bytes-w.bytes, w.bytes-now.Bytes)
		w.bytes, w.extents = now.Bytes, now.Cost
	}
	w.queued = false
	return true
}
