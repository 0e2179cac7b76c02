// The Go worker of `soak polyglot`: go-worker SLOTS GATEWAY... It records its runs in its working directory.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const failsEvery = 20

var running atomic.Int32

func record(name, format string, values ...any) {
	file, err := os.OpenFile(name+".txt", os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		panic(err)
	}
	defer file.Close()
	fmt.Fprintf(file, format+"\n", values...)
}

func label(ctx context.Context, run Run) (any, error) {
	var input struct{ Number int }
	if err := json.Unmarshal(run.Kwargs, &input); err != nil {
		return nil, err
	}
	record("attempts", "label/%d %d", input.Number, run.Attempt)
	if input.Number%failsEvery == 0 && run.Attempt == 1 {
		return nil, errors.New("a planted failure")
	}
	token := fmt.Sprintf("%x", rand.Uint64())
	record("begun", "label/%d %s %d", input.Number, token, running.Add(1))
	defer running.Add(-1)
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-time.After(300 * time.Millisecond):
	}
	record("handled", "label/%d %s 0 0", input.Number, token)
	return token, nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	slots, _ := strconv.Atoi(os.Args[1])
	options := map[string]any{"retries": 5, "backoff": "50ms", "timeout": "6s"}
	var threads sync.WaitGroup
	for range slots {
		threads.Add(1)
		go func() {
			defer threads.Done()
			Work(ctx, os.Args[2:], "label", options, label)
		}()
	}
	threads.Wait()
}
