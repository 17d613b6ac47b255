// The calls of ONNX Runtime's C API that onnxruntime_go lacks; worker/DESIGN.md has the reason for each. A function that
// returns void * returns a status: NULL on success, otherwise an error that rx_error reads and releases.
#ifndef RXVISION_SUPPLEMENT_H
#define RXVISION_SUPPLEMENT_H

#include <stddef.h>
#include <stdint.h>

#define RX_MAX_RANK 32

typedef struct {
	const char *name; // owned by the session's ports
	int32_t kind;     // ONNXType
	int32_t type;     // ONNXTensorElementDataType
	int64_t rank;     // -1 if unknown
	int64_t shape[RX_MAX_RANK];
} rx_port;

typedef struct {
	int32_t type;
	int32_t rank;
	int64_t shape[RX_MAX_RANK];
	void *data;  // elements; length-prefixed for string inputs, NULL for string outputs
	size_t size; // bytes of data; for string outputs, the total length of the strings
	size_t count;
} rx_tensor;

// The lists of a session's ports. An optional input is an initializer that a run may override.
enum { RX_INPUTS, RX_OUTPUTS, RX_OPTIONAL };

// rx_call holds the reusable arguments of one run. Inputs precede outputs in the names and values arrays.
typedef struct {
	void *session, *options, *memory; // owned by the binding
	size_t n_in; // room for inputs: the required ones, followed by any optional ones
	rx_tensor *in, *out;
	const char **names; // owned by the session's ports
	void **values;
	int flush; // see rx_flush_subnormals
} rx_call;

char *rx_load(const char *path);
char *rx_error(void *status, int *code);

void *rx_providers(char **lines);
void *rx_nodes(void *session, char **lines);
void *rx_ports(void *session, int list, rx_port **ports, size_t *count);
void rx_free_ports(rx_port *ports, size_t count);

rx_call *rx_new_call(void *session, void *options, void *memory, size_t n_in, size_t n_out);
void rx_free_call(rx_call *call);
void *rx_run(rx_call *call, size_t n_in, size_t n_out);
void *rx_strings(const void *value, size_t size, size_t count, char *dst);
void rx_release(void **values, size_t n);

int rx_flush_subnormals(int on);
void rx_trim(void);
int rx_telemetry_off(void);

#endif
