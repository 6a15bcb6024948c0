// go mod tidy && go build && TASKMQ_CREDENTIALS_FILE=credentials.json ./taskmq-go-worker QUEUE...
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

type TypeError string

func (e TypeError) Error() string { return string(e) }

func greet(_ context.Context, payload json.RawMessage) (any, error) {
	var name string
	err := json.Unmarshal(payload, &name)
	return "Hello " + name + "!", err
}

// wait ends at once when its task is cancelled.
func wait(ctx context.Context, payload json.RawMessage) (any, error) {
	var ms int
	if err := json.Unmarshal(payload, &ms); err != nil {
		return nil, err
	}
	select {
	case <-time.After(time.Duration(ms) * time.Millisecond):
		return "waited", nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// join takes positional arguments and a keyword argument.
func join(_ context.Context, args, kwargs json.RawMessage) (any, error) {
	var words []string
	options := struct{ Separator string }{" "}
	if err := json.Unmarshal(args, &words); err != nil {
		return nil, err
	}
	err := json.Unmarshal(kwargs, &options)
	return strings.Join(words, options.Separator), err
}

func fail(context.Context, json.RawMessage) (any, error) { return nil, TypeError("as it should") }

func main() {
	var credentials struct{ URL, Token string }
	data, err := os.ReadFile(os.Getenv("TASKMQ_CREDENTIALS_FILE"))
	if err == nil {
		err = json.Unmarshal(data, &credentials)
	}
	if err != nil {
		log.Fatal(err)
	}
	if url := os.Getenv("TASKMQ_URL"); url != "" {
		credentials.URL = url
	}
	handlers := map[string]Handler{"greet": greet, "wait": wait, "fail": fail}
	worker := NewWorker(credentials.URL, credentials.Token, os.Args[1:], handlers, 10)
	worker.WithArguments = map[string]ArgumentsHandler{"join": join}
	told := make(chan os.Signal, 1)
	signal.Notify(told, syscall.SIGTERM)
	go func() {
		<-told
		signal.Stop(told) // a second one ends it at once
		worker.Drain()
	}()
	if err := worker.Run(); err != nil {
		log.Fatal(err)
	}
}
