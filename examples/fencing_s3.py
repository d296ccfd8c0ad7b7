"""Check a fencing token on S3 or a compatible object store, with a `boto3` client.

The ETag depends only on the body, not on the metadata, so include the token in the body too.
"""

from http import HTTPStatus


def write_to_s3(s3, bucket, name, body, token):
    while True:
        try:
            head = s3.head_object(Bucket=bucket, Key=name)
            if int(head["Metadata"].get("fence", 0)) > token:
                raise LookupError(f"{name} was written by a later holder")
            condition = {"IfMatch": head["ETag"]}
        except s3.exceptions.ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] != HTTPStatus.NOT_FOUND:
                raise
            condition = {"IfNoneMatch": "*"}
        try:
            return s3.put_object(Bucket=bucket, Key=name, Body=body, Metadata={"fence": str(token)}, **condition)
        except s3.exceptions.ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] not in {404, 409, 412}:
                raise
            # Another client changed the object in the meantime, so check the token again.
