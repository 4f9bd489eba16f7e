// NCCL's operations, each as a list of transfers. Reductions combine the ranks' values in the order of the ranks.
#include <algorithm>
#include <bit>
#include <memory>

#include "communicator.h"

using namespace mock;

namespace {

constexpr int ALL_RANKS = -1;
constexpr int FACTORS_MAX = 1024;
float factors[ncclNumOps + FACTORS_MAX];  // of the operators that ncclRedOpCreatePreMulSum() has created

size_t bytes_of(size_t count, ncclDataType_t type) {
  constexpr size_t widths[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
  return count * widths[type];
}

struct BFloat16 {
  uint16_t bits;
  BFloat16(float value) {
    auto wide = std::bit_cast<uint32_t>(value);
    bits = value != value ? 0x7fc0 : (wide + 0x7fff + (wide >> 16 & 1)) >> 16;  // to the nearest even
  }
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

template <class T>
T combine(T left, T right, ncclRedOp_t how) {
  if (how == ncclProd) return left * right;
  if (how == ncclMax) return std::max(left, right);
  if (how == ncclMin) return std::min(left, right);
  return left + right;
}

template <class Stored, class Computed = Stored>
void reduce_rows(char* out, const char* rows, size_t count, int ranks, ncclRedOp_t how) {
  for (size_t column = 0; column < count; column++) {
    Computed result{};
    for (int rank = 0; rank < ranks; rank++) {
      Computed value = ((const Stored*)rows)[rank * count + column];
      if (how >= ncclNumOps) value *= factors[how];
      result = rank ? combine(result, value, how) : value;
    }
    ((Stored*)out)[column] = Stored(how == ncclAvg ? Computed(result / ranks) : result);
  }
}

constexpr decltype(&reduce_rows<float>) REDUCTIONS[] = {
    reduce_rows<int8_t>,  reduce_rows<uint8_t>,        reduce_rows<int32_t>,         reduce_rows<uint32_t>,
    reduce_rows<int64_t>, reduce_rows<uint64_t>,       reduce_rows<_Float16, float>, reduce_rows<float>,
    reduce_rows<double>,  reduce_rows<BFloat16, float>};

// Sends `in + peer * stride` to each peer or only to `root`. A receiver gets one row of `out` from each rank.
std::vector<Transfer> exchange(ncclComm_t comm, const void* in, size_t stride, void* out, size_t bytes, int root) {
  std::vector<Transfer> transfers;
  for (int peer = 0; peer < comm->size; peer++) {
    if (root == ALL_RANKS || root == peer) transfers.push_back({true, peer, accessible(in) + peer * stride, bytes});
    if (root == ALL_RANKS || root == comm->rank)
      transfers.push_back({false, peer, accessible(out) + peer * bytes, bytes});
  }
  return transfers;
}

ncclResult_t reduce(const void* in, size_t stride, void* out, size_t count, ncclDataType_t type, ncclRedOp_t how,
                    int root, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  std::shared_ptr<char[]> rows(new char[bytes * comm->size]);
  Operation operation{comm, stream, true, exchange(comm, in, stride, rows.get(), bytes, root)};
  if (root == ALL_RANKS || root == comm->rank)
    operation.finish = [=] { REDUCTIONS[type](accessible(out), rows.get(), count, comm->size, how); };
  return submit(operation);
}

}  // namespace

extern "C" {

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* out, void* factor, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
  static std::atomic<int> created;
  if (type != ncclFloat || residence != ncclScalarHostImmediate) return ncclInvalidArgument;
  *out = ncclRedOp_t(ncclNumOps + created++ % FACTORS_MAX);
  factors[*out] = *(float*)factor;
  return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclAllReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t how,
                           ncclComm_t comm, cudaStream_t stream) {
  return reduce(in, 0, out, count, type, how, ALL_RANKS, comm, stream);
}

ncclResult_t ncclReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t how, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  return reduce(in, 0, out, count, type, how, root, comm, stream);
}

ncclResult_t ncclReduceScatter(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t how,
                               ncclComm_t comm, cudaStream_t stream) {
  return reduce(in, bytes_of(count, type), out, count, type, how, ALL_RANKS, comm, stream);
}

ncclResult_t ncclAllGather(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  return submit(Operation{comm, stream, true, exchange(comm, in, 0, out, bytes_of(count, type), ALL_RANKS)});
}

ncclResult_t ncclBroadcast(const void* in, void* out, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  Operation operation{comm, stream, true, {{false, root, accessible(out), bytes}}};
  for (int peer = 0; comm->rank == root && peer < comm->size; peer++)
    operation.transfers.push_back({true, peer, accessible(in), bytes});
  return submit(operation);
}

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

// ---- NCCL builds the others from sends and receives

ncclResult_t ncclGather(const void* in, void* out, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  return submit(Operation{comm, stream, false, exchange(comm, in, 0, out, bytes_of(count, type), root)});
}

ncclResult_t ncclAlltoAll(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  size_t bytes = bytes_of(count, type);
  return submit(Operation{comm, stream, false, exchange(comm, in, bytes, out, bytes, ALL_RANKS)});
}

ncclResult_t ncclSend(const void* in, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return submit(Operation{comm, stream, false, {{true, peer, accessible(in), bytes_of(count, type)}}});
}

ncclResult_t ncclRecv(void* out, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return submit(Operation{comm, stream, false, {{false, peer, accessible(out), bytes_of(count, type)}}});
}
}
